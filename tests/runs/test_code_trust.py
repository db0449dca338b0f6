"""Stored settings run code only if the command names it, this user has trained with it, or with ``--trust``."""

import pickle
import shutil
import sys
from base64 import b64encode
from pathlib import Path

import pytest
import torch

import zpala
from tests.node.states import State
from tests.results.test_evaluate import change_manifest
from tests.runs.test_manifest import SOURCE, configure, untrained
from tests.system.stored_names import name_of
from zpala.config.toml_files import toml_document
from zpala.environments.stepping.preflight import find_format
from zpala.errors import ExitCode, RunDirectoryError
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.node.state.init_from import weights
from zpala.node.state.restore import restore
from zpala.node.state.training_state import LoadScope
from zpala.runs import code_trust
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.code_trust import settings_for_resuming
from zpala.runs.manifest import SourceFile, make_manifest
from zpala.runs.trained_models import load_trained
from zpala.system.stdio import print_error
from zpala.transport.topology_files import load_topology

# Each of these settings needs trust. The file leaves a marker when it is imported.
PLAYING: list[tuple[str, object]] = [
    ("environment.id", "sent.py:make"),
    ("environment.id", "sent:CartPole-v1"),
    ("environment.args", {"xml_file": "/etc/passwd"}),
    ("environment.args.entry_point", "sent:make"),
    ("environment.wrappers", ["NormalizeReward", "sent.py:Wrapper"]),
    ("environment.wrappers", ["RecordVideo('folder')"]),
    ("network.name", "sent:Network"),
    ("algorithm.name", "sent.py:Algorithm"),
    ("algorithm.lr", "sent.py:schedule"),
]
TRAINING: list[tuple[str, object]] = [
    ("run.callbacks", ["sent.py:Callback"]),
    ("run.eval_args", {"xml_file": "/etc/passwd"}),
    ("run.wandb", "project"),
    ("gossip.topology", "sent.py"),
    ("node.listen", "0.0.0.0:5670"),
]


@pytest.fixture(autouse=True)
def _another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(code_trust, "_noted", set())
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    Path("sent.py").write_text("open('marker', 'w').close()\n")


def forget_extra_state() -> None:
    code_trust._noted.clear()
    shutil.rmtree("state", ignore_errors=True)


def sent(settings: dict[str, object]) -> Path:
    run = untrained(Path("run"))
    change_manifest(run, settings={**load_trained(run).manifest.settings, **settings})
    return run


@pytest.mark.parametrize(("name", "value"), PLAYING)
def test_a_sent_run_executes_nothing(name: str, value: object) -> None:
    run = sent({name: value})
    for read in (zpala.evaluate, zpala.load_policy, lambda run: zpala.video(run, "video.gif")):
        with pytest.raises(RunDirectoryError, match=f"{name}.*--trust") as raised:
            read(run)
        assert raised.value.exit_code == ExitCode.USAGE
    assert weights(run).parameters
    assert not Path("marker").exists()


@pytest.mark.parametrize(("name", "value"), [*PLAYING, *TRAINING])
def test_a_sent_run_is_not_resumed(name: str, value: object) -> None:
    run = untrained(Path("run"))
    section, _, field = name.partition(".")
    (run / "config.toml").write_text(toml_document({section: {field: value}}))
    with pytest.raises(RunDirectoryError, match=f"{name}.*--trust"):
        settings_for_resuming(run, {}, trust=False)
    assert not Path("marker").exists()


def test_a_run_of_shipped_parts_needs_no_trust_and_its_code_is_not_used() -> None:
    run = sent({"environment.wrappers": ["ClipReward(-1, max_reward=1.0)"], **dict(TRAINING)})
    change_manifest(run, sources={"pygame.py": SourceFile(path="/missing/pygame.py", checksum="", text="")})
    paths = list(sys.path)
    assert zpala.evaluate(run, episodes=1).scores[0].episodes == 1
    assert sys.path == paths
    assert not Path("marker").exists()


def test_a_command_trusts_exactly_the_settings_that_it_gives() -> None:
    run = sent({"environment.id": "sent.py:make", "environment.args": {"sutton_barto_reward": True}})
    with pytest.raises(RunDirectoryError, match="sutton_barto_reward"):
        zpala.evaluate(run, env="CartPole-v1")
    assert (
        zpala.evaluate(run, episodes=1, env="CartPole-v1", env_args={"sutton_barto_reward": True}).scores[0].mean == -1
    )
    assert not Path("marker").exists()


def test_an_own_run_needs_no_trust_in_a_later_process() -> None:
    run = untrained(Path("run"), environment__args={"sutton_barto_reward": True})
    code_trust._noted.clear()
    zpala.load_policy(run)
    assert settings_for_resuming(run, {}, trust=False).environment.args == {"sutton_barto_reward": True}
    forget_extra_state()
    with pytest.raises(RunDirectoryError, match="--trust"):
        zpala.load_policy(run)
    zpala.load_policy(run, trust=True)


def test_a_program_without_a_folder_for_trusted_checksums_trusts_its_own_run() -> None:
    Path("state").write_text("")
    zpala.load_policy(untrained(Path("run"), environment__args={"sutton_barto_reward": True}))


def test_a_replaced_pickle_needs_trust() -> None:
    name = name_of(lambda progress: 0.1)
    run = untrained(Path("run"), algorithm__lr=name)
    assert list(load_trained(run).manifest.objects) == [name]
    change_manifest(run, objects={name: b64encode(pickle.dumps(print)).decode()})
    with pytest.raises(RunDirectoryError, match="--trust"):
        zpala.load_policy(run)


def test_the_recorded_copy_of_a_missing_file_runs_unless_it_was_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "project" / "moved_away.py"
    file.parent.mkdir()
    file.write_text(SOURCE)
    run = untrained(Path("run"), environment__id=f"{file}:make")
    shutil.rmtree(file.parent)
    copy = load_trained(run).config.environment.id.removesuffix(":make")
    assert Path(copy).read_text() == SOURCE
    assert str(file) in caplog.text
    zpala.load_policy(run)
    change_manifest(run, sources={file.name: SourceFile(path=str(file), checksum="", text=Path("sent.py").read_text())})
    with pytest.raises(RunDirectoryError, match="--trust"):
        zpala.load_policy(run)
    change_manifest(run, sources={"../outside.py": SourceFile(path=str(file), checksum="", text="")})
    with pytest.raises(RunDirectoryError, match="outside"):
        zpala.load_policy(run, trust=True)
    assert not Path("marker").exists()


def test_a_changed_file_runs_and_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "corrected.py"
    file.write_text(SOURCE)
    run = untrained(Path("run"), environment__id=f"{file}:make")
    change_manifest(run, sources={file.name: SourceFile(path=str(file), checksum="of an earlier version", text="")})
    zpala.load_policy(run)
    assert str(file) in caplog.text


@pytest.mark.parametrize(("callbacks", "args"), [([], "{}"), (["zpala:Callback"], '{"xml_file": ["/etc/passwd", 0]}')])
def test_a_checkpoint_sets_arguments_of_environments_only_in_a_run_with_callbacks(
    callbacks: list[str], args: str
) -> None:
    config = configure(run__callbacks=callbacks)
    spec = find_format(config.environment).spec
    manifest, algorithm = make_manifest(config, spec), create_algorithm(config, spec, 0, torch.device("cpu"))
    state = State(config, algorithm, open_log(config, spec, algorithm, slots=1).strategy)
    counts = dict.fromkeys(("env_steps", "cluster_env_steps", "updates", "optimizer_steps"), 1)
    run = {"nonce": "", "version": 1, "counts": [], "decision": [1, '{"xml_file": ["/etc/passwd", 0]}']}
    checkpoint = Checkpoint(
        model={name: view.detach().numpy() for name, view in algorithm.flat.named_parameters().items()},
        optimizer={slot: vector.numpy() for slot, vector in algorithm.optimizer.state.items()},
        state={**counts, "report": {"time_s": 1.0, "episodes": [], "fair_episodes": [], "worst": {}}, "run": run},
        manifest=manifest.to_toml(),
    )
    restore(checkpoint, LoadScope.NODE, state.training, config, manifest)
    resumed = state.run.history.resumed
    assert resumed is not None
    assert resumed.decision.args == args


def test_a_setting_that_the_command_replaces_is_not_imported() -> None:
    zpala.load_policy(sent({"algorithm.name": "sent.py:Algorithm"}), algorithm="a2c")
    assert not Path("marker").exists()


def test_a_trusted_name_imports_no_other_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("guessed.py").write_text(SOURCE)
    run = untrained(tmp_path / "run", environment__id="guessed:make")
    Path("guessed.py").write_text(SOURCE + "# The user may edit it.\n")
    zpala.load_policy(run)
    monkeypatch.delitem(sys.modules, "guessed")
    shutil.copy("sent.py", run / "guessed.py")
    monkeypatch.chdir(run)
    with pytest.raises(RunDirectoryError, match=r"guessed\.py.*--trust"):
        zpala.load_policy(".")
    assert not Path("marker").exists()


@pytest.mark.parametrize("planted", ["calendar.py", "gymnasium.pyc", "google/protobuf/__init__.py"])
def test_a_trusted_name_imports_nothing_from_the_senders_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, planted: str
) -> None:
    run = untrained(tmp_path / "run", environment__id="gymnasium.envs.classic_control:CartPoleEnv")
    monkeypatch.chdir(run)
    zpala.load_policy(".")
    (run / planted).parent.mkdir(parents=True, exist_ok=True)
    (run / planted).touch()
    with pytest.raises(RunDirectoryError, match=f"{planted}.*--trust"):
        zpala.load_policy(".")


def test_shipped_parts_do_not_search_the_working_directory() -> None:
    load_topology("ring", 3)
    for config in (configure(environment__id="pong"), configure(environment__wrappers=["ClipReward(-1, 1)"])):
        find_format(config.environment)
    assert str(Path.cwd()) not in sys.path


def test_a_comment_is_no_harmless_wrapper() -> None:
    """With a recorded file of that path, the setting would become a call of the function after the colon."""
    with pytest.raises(RunDirectoryError, match="--trust"):
        zpala.load_policy(sent({"environment.wrappers": ["TimeLimit(1)#/../pydoc.py:pipepager('id')"]}))


def test_a_sent_run_does_not_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(RunDirectoryError) as raised:
        zpala.load_policy(sent({"environment.args.\x1b]52;c;eA==\x07": 1}))
    print_error(str(raised.value))
    assert "args.]52;c;eA== = 1" in capsys.readouterr().err
