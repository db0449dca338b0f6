"""``zpala eval``: counting of episodes, the average, distances, and checkpoints that don't match."""

import json
import os
import random
import shutil
import threading
import warnings
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.wrappers import NormalizeReward, TimeLimit
from numpy.typing import NDArray
from torch.nn.modules.module import register_module_forward_hook
from typer.testing import CliRunner

from tests.rl.rollouts import network_of
from tests.runs.evaluations import evaluation_json
from tests.waiting import LIMIT_S
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.adapters.instance_identity import FIRST_OF_COMMANDS, Instance
from zpala.environments.stepping.episodes import Episode
from zpala.environments.stepping.preflight import find_format
from zpala.errors import ConfigError, EnvironmentFailed, RunDirectoryError
from zpala.node.state.init_from import weights
from zpala.results import evaluate
from zpala.results.evaluate import MEAN, EvaluatedAgent, Evaluation, EvaluationOptions, evaluate_runs
from zpala.rl.models.networks import build_network
from zpala.rl.spec import EnvironmentSpec
from zpala.runs.absent_nodes import Evaluators
from zpala.runs.checkpoints import CheckpointContent, CheckpointFolder, load_checkpoint
from zpala.runs.code_trust import note_as_trusted
from zpala.runs.directory import NodeDirectory, create_node_directory, node_directories
from zpala.runs.manifest import add_revision, make_manifest
from zpala.runs.trained_models import are_separate_runs, load_agents, load_trained, manifest_of
from zpala.system.global_state import torch_threads

LENGTHS = "tests.results.test_evaluate:Lengths"


class Lengths(gymnasium.Env[NDArray[np.float32], np.int64]):
    """Episodes end after 1 or 10 steps by turns, beginning as the seed says. The reward is 1 per step."""

    observation_space = gymnasium.spaces.Box(-1.0, 1.0, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, endless: bool = False) -> None:
        self._endless = endless
        self._game = 0
        self._step = 0

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[NDArray[np.float32], dict[str, Any]]:
        self._game = self._game + 1 if seed is None else seed % 2
        self._step = 0
        return np.zeros(2, np.float32), {}

    def step(self, action: np.int64) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        self._step += 1
        ended = not self._endless and self._step == (1 if self._game % 2 else 10)
        return np.zeros(2, np.float32), 1.0, ended, False, {"is_short": self._step == 1, "at": self._step}


def scaled(env: type = Lengths) -> gymnasium.Env[Any, Any]:
    return NormalizeReward(env())


def configure(environment: str = "CartPole-v1", **args: object) -> Config:
    overrides: dict[str, object] = {
        "environment.id": environment,
        "network.hidden_sizes": [8],
        "environment.args": args,
    }
    return load_config(None, overrides)


def spec_of(config: Config) -> EnvironmentSpec:
    return find_format(config.environment.model_copy(update={"workers": 0})).spec


def play(config: Config, parameters: dict[str, NDArray[np.float32]], **options: Any) -> list[Episode]:
    return evaluate.play(config, EvaluatedAgent("n0", parameters), EvaluationOptions(**options)).episodes


def evaluated(runs: list[Path], episodes: int, seed: int = 0, **selection: Any) -> Evaluation:
    """Plays every node of one run, so that the scores show which nodes count."""
    options = EvaluationOptions(episodes, seed=seed, all_nodes=True)
    return evaluate_runs(runs, options, **selection)


def parameters_of(config: Config, seed: int) -> dict[str, NDArray[np.float32]]:
    spec = spec_of(config)
    network = build_network(spec, config.network, seed=seed)
    return {name: parameter.detach().numpy().copy() for name, parameter in network.named_parameters()}


def save(
    run: Path,
    /,
    node: str,
    config: Config,
    parameters: Mapping[str, NDArray[np.float32]],
    *wrapper_states: object,
    **state: object,
) -> None:
    directory = create_node_directory(run, node, config_toml=config.to_toml(), hosts_text="")
    manifest = add_revision(directory.path, make_manifest(config, spec_of(config)))
    note_as_trusted(manifest)
    content = CheckpointContent(
        parameters,
        {},
        {"env_steps": 1, "evaluation_task": manifest.evaluation_task, **state},
        wrapper_states=wrapper_states,
        manifest=manifest.to_toml(),
    )
    CheckpointFolder(directory.checkpoints_path, node).write(content, final=True)


def change_manifest(run: Path, **fields: object) -> None:
    """Gives every node a newer checkpoint with other ``fields`` in its manifest, as the sender of a run can."""
    for node in node_directories(run):
        checkpoint = load_checkpoint(node)
        manifest = manifest_of(checkpoint).model_copy(update=fields)
        CheckpointFolder(node / "checkpoints", node.name).write(
            replace(checkpoint, manifest=manifest.to_toml()), final=True
        )


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Two nodes that learnt nothing."""
    config = configure()
    for index in range(2):
        save(tmp_path / "run", f"n{index}", config, parameters_of(config, index))
    return tmp_path / "run"


def test_only_the_average_plays_by_default(run: Path) -> None:
    def document(*options: str) -> Any:
        return json.loads(CliRunner().invoke(app, ["eval", str(run), "--episodes", "2", "--json", *options]).stdout)

    default, all_nodes = document(), document("--all-nodes")
    assert [score["node"] for score in all_nodes["scores"]] == ["n0", "n1", MEAN]
    assert default == {**all_nodes, "scores": all_nodes["scores"][-1:]}
    assert "the average of n0, n1 has played" in evaluate_runs([run], EvaluationOptions(1)).table()


def test_nodes_that_never_averaged_their_models_all_play(run: Path) -> None:
    change_manifest(run, settings={**load_trained(run).manifest.settings, "gossip.enabled": False})
    assert [score.node for score in evaluate_runs([run], EvaluationOptions(1)).scores] == ["n0", "n1", MEAN]


class GlobalDice(Lengths):
    """Its constructor and its steps draw from the global generators of Python, NumPy and PyTorch."""

    def __init__(self) -> None:
        super().__init__()
        self._offset = random.random()

    def step(self, action: np.int64) -> Any:
        return np.zeros(2, np.float32), self._offset + np.random.rand(), True, False, {"die": torch.rand(()).item()}


def test_an_environment_with_global_generators_repeats_and_the_caller_keeps_its_own() -> None:
    config = configure(f"{__name__}:GlobalDice")
    parameters = parameters_of(config, 0)
    state = torch.get_rng_state(), random.getstate()
    first = play(config, parameters, episodes=4, num_envs=2, seed=1)
    assert torch.equal(torch.get_rng_state(), state[0])
    assert random.getstate() == state[1]
    random.random(), np.random.rand(), torch.rand(())
    assert play(config, parameters, episodes=4, num_envs=2, seed=1) == first
    other = play(config, parameters, episodes=4, num_envs=2, seed=2)
    assert len({episode.return_ for episode in first + other}) == 8
    assert len({episode.metrics["env/die"] for episode in first + other}) == 8


def test_every_node_and_the_mean_play(run: Path) -> None:
    evaluation = evaluated([run], episodes=5)
    assert [score.node for score in evaluation.scores] == ["n0", "n1", MEAN]
    assert all(score.episodes == 5 for score in evaluation.scores)
    assert all(1 <= score.minimum <= score.median <= score.maximum <= 500 for score in evaluation.scores)
    assert all(score.mean == pytest.approx(score.length) for score in evaluation.scores)  # CartPole rewards 1 per step
    models = [parameters_of(configure(), seed) for seed in (0, 1)]
    flat = [np.concatenate([array.ravel() for array in model.values()]).astype(np.float64) for model in models]
    middle = (flat[0] + flat[1]) / 2
    assert evaluation.scores[0].distance == pytest.approx(
        np.linalg.norm(flat[0] - middle) / np.linalg.norm(middle), rel=1e-4
    )
    assert evaluation.max_distance == pytest.approx(
        max(np.linalg.norm(f - middle) for f in flat) / np.linalg.norm(middle), rel=1e-4
    )
    assert evaluation.scores[2].distance == 0


@pytest.mark.slow
def test_a_node_that_was_killed_costs_only_its_own_games(run: Path) -> None:
    config = configure()
    killed = create_node_directory(run, "gpu1:5670", config_toml=config.to_toml(), hosts_text="")
    evaluation = evaluated([run], episodes=1)
    assert [score.node for score in evaluation.scores] == ["n0", "n1", MEAN]
    (reason,) = evaluation.missing
    assert str(killed.path) in reason
    assert f"missing: {reason}" in evaluation.table()
    assert [score.node for score in evaluated([run], episodes=1, node="n1").scores] == ["n1"]
    assert load_trained(run)[1].keys() == parameters_of(config, 0).keys(), (
        "load_policy, video and export use the others, too"
    )
    with pytest.raises(RunDirectoryError, match="no such checkpoint"):
        load_trained(run / "nodes/n0/checkpoints/000001")
    with pytest.raises(RunDirectoryError, match=r"gpu1_5670.*no checkpoint yet"):
        evaluated([run], episodes=1, node="gpu1:5670")


def test_a_run_a_node_and_a_checkpoint_can_be_named_in_many_ways(run: Path, tmp_path: Path) -> None:
    moved = shutil.copytree(run / "nodes/n1/checkpoints/final", tmp_path / "best")
    ways: dict[tuple[str, ...], list[str | Path]] = {
        ("n0", "n1"): ["", "nodes", "config.toml"],
        ("n1",): [
            "nodes/n1",
            "nodes/n1/checkpoints",
            "nodes/n1/checkpoints/final",
            "nodes/n1/checkpoints/final/model.safetensors",
            moved,
        ],
    }
    for nodes, names in ways.items():
        for name in names:
            assert tuple(checkpoint.node for checkpoint in load_agents([run / name])[0]) == nodes
            model = load_trained(run / name)[1]
            expected = parameters_of(configure(), 1)["policy.weight"]
            assert np.array_equal(model["policy.weight"], expected) == (nodes == ("n1",))
    for name, words in (
        ("nodes/n7", "there is no such node. The run has n0, n1"),
        ("nodes/n1", "there is no node 'n0'. Its nodes are n1"),
    ):
        with pytest.raises(ConfigError, match=words):
            evaluated([run / name], episodes=1, node="n0")


def test_weights_of_an_earlier_zpala_can_be_read(run: Path) -> None:
    """A new run has settings of its own."""
    change_manifest(run, settings={**load_trained(run).manifest.settings, "network.former": 1})
    with pytest.raises(ConfigError, match="former"):
        load_trained(run)
    assert weights(run).parameters.keys() == parameters_of(configure(), 0).keys()
    with pytest.raises(ConfigError, match=r"run.init_from = .*there is no such run on this machine"):
        weights(run / "absent")


@pytest.mark.slow
def test_a_node_that_was_killed_long_before_the_others_ended_is_not_in_the_average(tmp_path: Path) -> None:
    """Progress decides, by the cluster's env_steps. The clocks of the machines differ by hours."""
    config = configure()
    for name, minutes, clock in (("n0", 60, 0.0), ("n1", 55, 1e5), ("n2", 40, 2e5)):  # 100 env_steps a minute
        state = {"cluster_env_steps": 100 * minutes, "report": {"time_s": 60.0 * minutes}, "saved_at": clock}
        save(tmp_path, name, config, parameters_of(config, 0), **state)
    evaluation = evaluated([tmp_path], episodes=1)
    assert [score.node for score in evaluation.scores] == ["n0", "n1", MEAN]
    (reason,) = evaluation.missing
    assert "2,000 env_steps of the cluster older" in reason
    assert [score.node for score in evaluated([tmp_path], episodes=1, node="n2").scores] == ["n2"]


@pytest.mark.slow
def test_a_node_that_was_killed_before_the_others_finished_is_not_in_the_average(run: Path) -> None:
    config = configure()
    save(run, "n2", config, parameters_of(config, 2), finish_reason="budget", cluster_env_steps=100)
    evaluation = evaluated([run], episodes=1)
    assert [score.node for score in evaluation.scores] == ["n2"]
    assert "saved before the run was finished" in evaluation.missing[0]
    save(run, "n3", config, parameters_of(config, 2), finish_reason="running", cluster_env_steps=101)
    assert [score.node for score in evaluated([run], episodes=1).scores] == ["n2", "n3", MEAN], (
        "n3 trains the finished run further"
    )


def test_a_node_without_which_the_run_was_resumed_is_not_in_the_average(run: Path) -> None:
    (run / "hosts.txt").write_text("n1 127.0.0.1:5670\n", encoding="utf-8")
    evaluation = evaluated([run], episodes=1)
    assert [score.node for score in evaluation.scores] == ["n1"]
    assert "no longer has this node. --node n0" in evaluation.missing[0]
    assert [score.node for score in evaluated([run], episodes=1, node="n0").scores] == ["n0"]


def test_nodes_whose_files_are_elsewhere_are_named(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    (run / "hosts.txt").write_text("n0 10.0.0.1:5670\nn1 10.0.0.2:5670\nfar 10.0.0.3:5670\n", encoding="utf-8")
    (reason,) = evaluated([run], episodes=1).missing
    assert " far" in reason
    for read in (load_trained, weights):
        caplog.clear()
        read(run)
        assert reason in caplog.text
    assert not load_agents([run], node="n0")[1]
    assert not load_agents([run / "nodes/n0"])[1]
    save(run.parent / "copied", "far", configure(), parameters_of(configure(), 2))
    assert not load_agents([run, run.parent / "copied"])[1]


HOSTS = "".join(f"n{rank} gpu{rank}:5670\n" for rank in range(4))


def one_machine(run: Path, node: str, evaluators: Evaluators, finish_reason: str = "budget") -> Path:
    """Writes the directory of one node of a run in which n0, n1 and n2 have trained, and n3 has not."""
    counts = {"counts": [[rank, 1, 500] for rank in range(3)]}
    config = configure()
    save(run, node, config, parameters_of(config, 0), finish_reason=finish_reason, cluster_env_steps=1500, run=counts)
    (run / "hosts.txt").write_text(HOSTS)
    evaluators.write(run / "nodes" / node)
    return run


def test_one_directory_says_whose_model_it_has_and_whether_the_run_went_on(tmp_path: Path) -> None:
    _, (finished,) = load_agents([one_machine(tmp_path / "finished", "n1", Evaluators())])
    assert "no files of n0, n2. zpala uses the model of n1. That is enough" in finished
    assert "best" not in finished
    _, (killed,) = load_agents([one_machine(tmp_path / "killed", "n1", Evaluators(), "running")])
    assert "n1 at 1,500 env_steps" in killed
    assert "enough" not in killed
    _, (two,) = load_agents([tmp_path / "finished", one_machine(tmp_path / "other", "n2", Evaluators())])
    assert "no files of n0. zpala uses the average of n1, n2" in two


@pytest.mark.parametrize(
    ("ranks", "has_missed", "place"),
    [
        ({0}, False, "on n0 (gpu0:5670), in nodes/n0/checkpoints/best"),
        ({1}, False, "on n1 (gpu1:5670), in nodes/n1/checkpoints/best"),
        ({0, 1}, False, "on n0 (gpu0:5670) or n1 (gpu1:5670), in"),
        ({1}, True, "on n0 (gpu0:5670) or n1 (gpu1:5670), in"),
    ],
)
def test_one_directory_says_where_the_best_model_is(
    tmp_path: Path, ranks: set[int], has_missed: bool, place: str
) -> None:
    trained = one_machine(tmp_path / "trained", "n2", Evaluators(ranks=frozenset(ranks), has_missed=has_missed))
    copy = trained.rename(tmp_path / "copy")
    with pytest.raises(ConfigError) as raised:
        load_trained(copy / "best")
    for text in (str(raised.value), *load_agents([copy])[1]):
        assert place in text
        assert str(trained) in text
        assert "model of n2" in text


@pytest.mark.parametrize(
    ("has_missed", "finish_reason", "warns"), [(False, "budget", False), (True, "budget", True), (False, "", True)]
)
def test_a_node_that_was_down_says_who_may_have_a_better_best_model(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, has_missed: bool, finish_reason: str, warns: bool
) -> None:
    run = one_machine(tmp_path, "n0", Evaluators(ranks=frozenset({0}), has_missed=has_missed), finish_reason)
    folder = CheckpointFolder(run / "nodes/n0/checkpoints", "n0")
    model = folder.write_model(load_checkpoint(run / "nodes/n0"))
    (model / "evaluation.json").write_text(evaluation_json(3.0))
    folder.keep_as_best(model)
    load_trained(run / "best")
    assert ("may be on n1 (gpu1:5670)" in caplog.text) is warns


def test_different_nodes_of_different_runs_are_not_averaged(tmp_path: Path) -> None:
    runs = [one_machine(tmp_path / node, node, Evaluators()) for node in ("n0", "n1", "n2")]
    for run, digit in zip(runs, "001", strict=True):
        NodeDirectory(run / "nodes" / run.name).record(run=16 * digit)
    assert (are_separate_runs(runs[:2]), are_separate_runs(runs[1:])) == (False, True)


def test_the_old_hosts_file_of_a_removed_machine_does_not_keep_it_in_the_average(tmp_path: Path) -> None:
    for node, steps, hosts in (("a", 100, "a a:1"), ("b", 99, "a a:1\nb b:1")):
        save(tmp_path / node, node, configure(), parameters_of(configure(), 0), cluster_env_steps=steps)
        (tmp_path / node / "hosts.txt").write_text(hosts)
    checkpoints, (reason,) = load_agents([tmp_path / "a", tmp_path / "b"])
    assert [checkpoint.node for checkpoint in checkpoints] == ["a"]
    assert "no longer has this node" in reason


def test_a_node_of_another_run_is_not_in_the_average(tmp_path: Path) -> None:
    for node, steps, run_id in (("n0", 100, "01"), ("n1", 99, "02")):
        state: dict[str, Any] = {"cluster_env_steps": steps, "run": {"nonce": run_id}}
        save(tmp_path, node, configure(), parameters_of(configure(), 0), **state)
    checkpoints, (reason,) = load_agents([tmp_path])
    assert [checkpoint.node for checkpoint in checkpoints] == ["n0"]
    assert "n1" in reason


@pytest.mark.slow
def test_a_network_with_or_without_a_critic_of_its_own_plays(tmp_path: Path) -> None:
    parameters: dict[str, NDArray[np.float32]] = {}
    for separate in (False, True):
        overrides: dict[str, object] = {"network.separate_critic": separate, "network.name": "mlp"}
        config = load_config(None, overrides)
        spec = spec_of(config)
        network = network_of(spec, name="mlp", hidden_sizes=config.network.hidden_sizes, separate_critic=separate)
        parameters = {name: parameter.detach().numpy().copy() for name, parameter in network.named_parameters()}
        assert any(name.startswith("critic.") for name in parameters) is separate
        save(tmp_path / f"run{separate}", "n0", config, parameters)
        (score,) = evaluated([tmp_path / f"run{separate}"], episodes=2, node="n0").scores
        assert score.episodes == 2
    save(tmp_path / "other", "n0", load_config(None, {"network.separate_critic": False}), parameters)
    with pytest.raises(RunDirectoryError, match="does not fit"):
        evaluated([tmp_path / "other"], episodes=1)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_games_and_another_one_others(run: Path) -> None:
    first, again, other = (evaluated([run], episodes=6, node="n0", seed=seed) for seed in (1, 1, 2))
    assert first == again
    assert first != other


def test_nodes_with_run_directories_of_their_own(tmp_path: Path) -> None:
    config = configure()
    for index in range(2):
        save(tmp_path / f"run{index}", f"n{index}", config, parameters_of(config, 3))
    evaluation = evaluated([tmp_path / "run0", tmp_path / "run1"], episodes=1)
    assert [score.node for score in evaluation.scores] == ["n0", "n1", MEAN]
    assert evaluation.max_distance < 1e-6


def test_short_games_are_not_counted_more_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """With two environments, one gets the seeds of all short episodes, and the other those of the long ones."""
    monkeypatch.setattr(evaluate, "EVALUATION_MAX", 2)
    config = configure(LENGTHS)
    assert sorted(game.length for game in play(config, parameters_of(config, 0), episodes=12)) == [1] * 6 + [10] * 6


class Lottery(Lengths):
    """Its first reward depends only on the seed. A third of its episodes then end, and the others have a ``fate``."""

    def __init__(self, fate: str = "end") -> None:
        self._fate = fate

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> Any:
        gymnasium.Env.reset(self, seed=seed)
        self._prizes = [float(self.np_random.integers(10**6))]
        self._is_short = self._prizes[0] % 3 == 0
        return np.zeros(2, np.float32), {}

    def step(self, action: np.int64) -> Any:
        if self._prizes:
            return np.zeros(2, np.float32), self._prizes.pop(), self._is_short, False, {}
        if self._fate == "crash":
            raise ArithmeticError("diverged")
        return np.zeros(2, np.float32), 0.0, self._fate == "end", False, {}


def lotteries(num_envs: int) -> Any:
    return gymnasium.vector.SyncVectorEnv([Lottery] * num_envs)


@pytest.mark.parametrize(
    ("name", "args"),
    [("Lottery", {}), ("Lottery", {"fate": "crash"}), ("Lottery", {"fate": "stay"}), ("lotteries", {})],
)
def test_episode_k_has_the_same_seed_with_any_number_of_environments(name: str, args: dict[str, str]) -> None:
    config = configure(f"{__name__}:{name}", **args)
    agent = EvaluatedAgent("n0", parameters_of(config, 0))
    prizes = [np.random.default_rng(seed).integers(10**6) for seed in evaluate.episode_seeds(0, 7)]
    for count in (2, 3, 8):
        played = evaluate.play(config.with_num_envs(count), agent, EvaluationOptions(7, has_worked=True), limit=5)
        assert [episode.return_ for episode in played.episodes] == prizes


@pytest.mark.parametrize("env", ["CartPole-v1", pytest.param("ALE/Breakout-v5", marks=pytest.mark.slow)])
def test_shipped_vector_environments_play_the_same_episodes_in_any_size(env: str) -> None:
    config = load_config(
        None, {"environment.id": env, "environment.max_episode_steps": 400, "network.hidden_sizes": [8]}
    )
    parameters = parameters_of(config, 0)
    few, many = ([game[1:3] for game in play(config, parameters, episodes=5, num_envs=count)] for count in (2, 5))
    assert few == many


def test_the_games_are_as_many_as_asked_for() -> None:
    config = configure(LENGTHS)
    assert [len(play(config, parameters_of(config, 0), episodes=count)) for count in (1, 16, 17)] == [1, 16, 17]


def test_images_get_one_thread_if_idle_threads_would_spin(monkeypatch: pytest.MonkeyPatch) -> None:
    """So it is in a script that has imported PyTorch first. On a busy machine, the threads would block each other."""
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    monkeypatch.setattr(evaluate, "available_cores", lambda: 2)
    config = load_config(
        None, {"environment.id": "ALE/Pong-v5", "environment.args": {"max_num_frames_per_episode": 80}}
    )
    parameters = parameters_of(config, 0)
    counts = set()
    with torch_threads(2), register_module_forward_hook(lambda *_: counts.add(torch.get_num_threads())):
        play(config, parameters, episodes=1)
    assert counts == {1}


def only_twenty(num_envs: int, render_mode: str | None = None) -> Any:
    assert num_envs == 20
    return gymnasium.make_vec("CartPole-v1", num_envs, "sync", render_mode=render_mode)


def test_a_vector_environment_is_evaluated_with_the_size_of_training(tmp_path: Path) -> None:
    config = load_config(None, {"environment.id": f"{__name__}:only_twenty", "environment.num_envs": 20})
    save(tmp_path, "n0", config, parameters_of(config, 0))
    assert CliRunner().invoke(app, ["eval", str(tmp_path), "--episodes", "4"], catch_exceptions=False).exit_code == 0


class TellsProcess(Lengths):
    def step(self, action: np.int64) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        return np.zeros(2, np.float32), float(os.getpid()), True, False, {}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_simulators_that_never_shared_a_process_get_their_own(workers: int) -> None:
    config = configure(f"{__name__}:TellsProcess").with_num_envs(1).with_workers(workers)
    games = play(config, parameters_of(config, 0), episodes=2, num_envs=2)
    assert len({os.getpid(), *(game.return_ for game in games)}) == 3


def with_one_licence(zpala_instance: Instance) -> Lengths:
    if zpala_instance.index != FIRST_OF_COMMANDS:
        raise ConnectionError("the licence is in use")
    return Lengths()


def test_others_play_the_share_of_a_simulator_that_stays_down() -> None:
    config = configure(f"{__name__}:with_one_licence")
    assert [game.environment for game in play(config, parameters_of(config, 0), episodes=7, num_envs=3)] == [0] * 7


def with_time_limit() -> gymnasium.Env[Any, Any]:
    return NormalizeReward(TimeLimit(Lengths(endless=True), 30))


def test_an_episode_with_a_time_limit_in_a_wrapper_is_not_cut_off_and_shows_progress() -> None:
    config = configure(f"{__name__}:with_time_limit")
    seen: set[int] = set()
    options = EvaluationOptions(1, watch=lambda played: seen.add(played.env_steps))
    played = evaluate.play(config, EvaluatedAgent("n0", parameters_of(config, 0)), options, limit=10)
    assert (played.episodes[0].length, played.cut_off) == (30, 0)
    assert seen == set(range(30))


def test_an_environment_that_this_machine_lacks_is_named() -> None:
    config = configure("tests.diagnostics.broken_environments:for_older_setuptools")
    with pytest.raises(ConfigError, match=r"can't be created with no arguments: .*pkg_resources"):
        play(config, {}, episodes=1)


@pytest.mark.parametrize(
    ("settings", "trained_length", "length", "warns"),
    [
        ({}, 2, 50, True),
        ({}, 7, 70, True),
        ({"environment.max_episode_steps": 90}, 2, 90, False),
        pytest.param({"environment.workers": 1}, 2, 50, True, marks=pytest.mark.slow),
    ],
)
def test_endless_episodes_are_cut_off(
    settings: dict[str, int],
    trained_length: int,
    length: int,
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(evaluate, "CUT_OFF_STEPS", 50)
    monkeypatch.setattr(evaluate, "EVALUATION_MAX", 2)
    config = configure(LENGTHS, endless=True)
    save(tmp_path / "run", "n0", config, parameters_of(config, 0), report={"episodes": [[0.0, trained_length, {}]]})
    evaluation = evaluated([tmp_path / "run"], episodes=3, overrides=settings)
    (score,) = evaluation.scores
    assert (score.episodes, score.length, score.mean) == (3, length, length)
    assert ("environment.max_episode_steps" in evaluation.table()) == warns
    assert bool(json.loads(evaluation.json())["warning"]) == warns


def test_progress_counts_episodes_and_steps_instead_of_guessing_a_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The training episodes had 2 steps, and those of the evaluation don't end."""
    shown: list[object] = []
    monkeypatch.setattr(evaluate, "CUT_OFF_STEPS", 50)
    monkeypatch.setattr(evaluate, "progress", lambda text: nullcontext(shown.append))
    config = configure(LENGTHS, endless=True)
    for node in ("n0", "n1"):
        save(tmp_path / "run", node, config, parameters_of(config, 0), report={"episodes": [[0.0, 2, {}]]})
    evaluated([tmp_path / "run"], episodes=1)
    assert "0 of 3 episodes, 10 env_steps, an episode is cut off after 50" in shown
    assert "2 of 3 episodes, 149 env_steps, an episode is cut off after 50" in shown


@pytest.mark.parametrize(
    ("training", "stochastic", "overrides", "warns"),
    [
        ([19.0, 21.0] * 50, False, {}, True),
        ([19.0, 21.0] * 50, True, {}, False),
        ([19.0, 21.0] * 50, False, {"environment.args.endless": True}, False),
        ([20.0] * 2, False, {}, False),
        ([10.5] * 100, False, {}, False),
        ([-80.0, 120.0] * 50, False, {}, False),
        ([1.0] * 100, False, {}, False),
    ],
    ids=["far higher", "sampled", "other arguments", "few episodes", "a little higher", "noisy", "lower"],
)
def test_a_far_higher_training_return_names_sampled_evaluations(
    training: list[float], stochastic: bool, overrides: dict[str, object], warns: bool, tmp_path: Path
) -> None:
    config = configure(f"{__name__}:ten_steps")
    episodes = [[value, 10, {}] for value in training]
    save(tmp_path / "run", "n0", config, parameters_of(config, 0), report={"episodes": episodes})
    evaluation = evaluate_runs([tmp_path / "run"], EvaluationOptions(10, stochastic), overrides=overrides)
    assert evaluation.scores[0].mean == 10
    assert ("run.eval_stochastic" in evaluation.warning) == ("--stochastic" in evaluation.warning) == warns


def test_the_training_return_of_a_curriculum_is_not_compared(tmp_path: Path) -> None:
    config = configure(f"{__name__}:ten_steps")
    state = {"report": {"episodes": [[20.0, 10, {}]] * 100}, "run": {"decision": [1, '{"level": 1}']}}
    save(tmp_path / "run", "n0", config, parameters_of(config, 0), **state)
    assert not evaluated([tmp_path / "run"], episodes=10).warning


def ten_steps(endless: bool = True) -> gymnasium.Env[Any, Any]:
    return TimeLimit(Lengths(endless), 10)


def complaining() -> Lengths:
    warnings.warn("the licence expires", stacklevel=1)
    return Lengths(endless=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("default:the licence expires")
def test_a_cut_off_episode_does_not_hide_the_environments_warnings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evaluate, "CUT_OFF_STEPS", 5)
    config = configure("tests.results.test_evaluate:complaining")
    save(tmp_path / "run", "n0", config, parameters_of(config, 0))
    warning = evaluated([tmp_path / "run"], episodes=1, overrides={"environment.workers": 1}).warning
    assert "environment.max_episode_steps" in warning
    assert "the licence expires" in warning


def test_wrappers_keep_the_statistics_of_training(tmp_path: Path) -> None:
    """Rewards are divided by the deviations that the nodes had learned, 2 and 4. The average uses both."""
    config = configure("tests.results.test_evaluate:scaled")
    for index, var in enumerate((4.0, 16.0)):
        wrapper_states = {"NormalizeReward.return_rms": [{"mean": 0.0, "var": var, "count": 100.0}]}
        save(tmp_path / "run", f"n{index}", config, parameters_of(config, 0), wrapper_states)
    scores = evaluated([tmp_path / "run"], episodes=4).scores
    assert [score.length / score.mean for score in scores[:2]] == pytest.approx([2.0, 4.0])
    assert 2.0 < scores[2].length / scores[2].mean < 4.0


def test_greedy_actions_follow_the_logits() -> None:
    config = configure()
    parameters = parameters_of(config, 0)
    parameters["policy.weight"][...] = 0
    parameters["policy.bias"][...] = (0.0, 1.0)
    games = play(config, parameters, episodes=8)
    assert all(8 <= game.length <= 11 for game in games), "always right: the pole falls at once"
    sampled = play(config, parameters, episodes=8, stochastic=True)
    assert max(game.length for game in sampled) > 11


def test_the_documents(run: Path) -> None:
    evaluation = evaluated([run], episodes=1)
    document = json.loads(evaluation.json())
    assert (document["environment"], document["greedy"], len(document["scores"])) == ("CartPole-v1", True, 3)
    assert document["max_distance"] == evaluation.max_distance
    table = evaluation.table()
    for word in ("CartPole-v1, greedy actions", "n0", "n1", MEAN, "distance from average"):
        assert word in table


def test_metrics_of_the_environment_are_beside_the_return(tmp_path: Path) -> None:
    config = configure(LENGTHS)
    save(tmp_path, "n0", config, parameters_of(config, 0))
    evaluation = evaluated([tmp_path], episodes=32)
    assert json.loads(evaluation.json())["scores"][0]["metrics"] == {"env/is_short": 0.5, "env/at": 5.5}
    _, heads, _, values = evaluation.table().splitlines()
    assert "env/is_short" in heads
    assert values.split()[-2:] == ["0.5", "5.5"]


def test_nodes_of_different_networks_have_no_mean(run: Path) -> None:
    config = load_config(None, {"network.hidden_sizes": [9]})
    save(run, "n2", config, parameters_of(config, 0))
    with pytest.raises(RunDirectoryError, match=r"n2.*differs"):
        evaluated([run], episodes=1)


def test_a_missing_algorithm_file_is_taken_from_the_manifest_or_named(tmp_path: Path) -> None:
    path = tmp_path / "mine.py"
    path.write_text("from zpala import A2C\nclass Mine(A2C): ...\n")
    config = load_config(None, {"network.hidden_sizes": [8], "algorithm.name": f"{path}:Mine"})
    save(tmp_path / "run", "n0", config, parameters_of(config, 0))
    assert evaluated([tmp_path / "run"], episodes=1).scores[0].episodes == 1
    path.unlink()
    assert evaluated([tmp_path / "run"], episodes=1).scores[0].episodes == 1
    change_manifest(tmp_path / "run", sources={})
    with pytest.raises(ConfigError, match=rf"algorithm.name: {path}:Mine: file '{path}' not found"):
        evaluated([tmp_path / "run"], episodes=1)


def test_no_other_checkpoint_stands_in_for_the_best_model(run: Path) -> None:
    with pytest.raises(ConfigError, match="--eval-every"):
        load_trained(run, checkpoint="best")
    (run / "hosts.txt").write_text("chief gpu0:5670\nn0 gpu1:5670\nn1 gpu2:5670\n")
    with pytest.raises(ConfigError, match="Train with --eval-every"):
        load_trained(run / "best")
    folder = CheckpointFolder(run / "nodes/n0/checkpoints", "n0")
    folder.keep_as_best(folder.write_model(CheckpointContent({}, {}, {"evaluation_task": "an earlier one"})))
    with pytest.raises(ConfigError, match="nodes/n0/checkpoints/best"):
        load_trained(run / "best")


@pytest.mark.slow
def test_the_best_model_is_found_on_any_node_and_plays_elsewhere(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Its environment has other arguments than in training: CartPole's reward is -1 at the end of an episode."""
    config, run = configure(), tmp_path / "run"
    for index in range(3):
        save(run, f"n{index}", config, parameters_of(config, index))
    folder = CheckpointFolder(run / "nodes/n1/checkpoints", "n1")
    model = folder.write_model(replace(load_checkpoint(run / "nodes/n1"), model=parameters_of(config, 7)))
    (model / "evaluation.json").write_text(evaluation_json(3.0))
    folder.keep_as_best(model)
    evaluation = evaluated(
        [run], episodes=2, checkpoint="best", overrides={"environment.args.sutton_barto_reward": True}
    )
    assert [(score.node, score.mean) for score in evaluation.scores] == [("n1", -1.0)]
    np.testing.assert_equal(load_trained(run, checkpoint="best")[1], parameters_of(config, 7))
    np.testing.assert_equal(load_trained(run / "best")[1], parameters_of(config, 7))
    np.testing.assert_equal(weights(run / "best").parameters, parameters_of(config, 7))
    with pytest.raises(ConfigError, match=r"--node n0: .*n1"):
        load_trained(run, node="n0", checkpoint="best")
    with pytest.raises(ConfigError, match="--checkpoint final"):
        load_trained(run / "best", checkpoint="final")
    assert not caplog.messages
    assert len(evaluated([run], episodes=1, checkpoint="final").scores) == 4
    with pytest.raises(ConfigError, match=r"no checkpoint 'worst'\. It has best, final"):
        evaluated([run], episodes=1, checkpoint="worst")


def test_an_evaluation_replaces_a_simulator_that_crashes() -> None:
    config = configure("tests.environments.fragile:Buggy", chance=0.05, length=5)
    games = play(config, parameters_of(config, 0), episodes=40)
    assert {game.crashed for game in games} == {False, True}
    assert all(game.crashed == (game.length < 5) for game in games)


class Stuck(Lengths):
    released = threading.Event()

    def step(self, action: np.int64) -> tuple[NDArray[np.float32], float, bool, bool, dict[str, Any]]:
        self.released.wait(LIMIT_S)
        return super().step(action)


@pytest.mark.slow
def test_an_evaluation_without_workers_ends_when_a_simulator_hangs() -> None:
    config = load_config(
        None, {"environment.id": f"{__name__}:Stuck", "environment.timeout_s": 1.0, "environment.workers": 0}
    )
    try:
        with pytest.raises(EnvironmentFailed, match=r"has not returned.*--workers"):
            play(config, parameters_of(config, 0), episodes=1)
    finally:
        Stuck.released.set()


@pytest.mark.parametrize(
    ("space", "action", "expected", "refused"),
    [
        ("box", 0.5, 1.0, [9, "off"]),
        pytest.param("box", [0.5], 1.0, [], marks=pytest.mark.slow),
        pytest.param("box", [2, -0.5], 1.5, [[0, 0, 0]], marks=pytest.mark.slow),
        ("discrete", 4, 4.0, [9, 2.5]),
    ],
)
def test_a_constant_action_is_the_first_score(
    tmp_path: Path, space: str, action: Any, expected: float, refused: list[Any]
) -> None:
    config = configure(f"{__name__}:PaysTheAction", space=space)
    save(tmp_path, "n0", config, parameters_of(config, 0))
    baseline, agent = evaluated([tmp_path], episodes=3, overrides={"environment.controller": action}).scores
    assert (baseline.node, baseline.minimum, baseline.maximum, agent.node) == ("controller", expected, expected, "n0")
    for wrong in refused:
        with pytest.raises(ConfigError, match="controller"):
            evaluated([tmp_path], episodes=1, overrides={"environment.controller": wrong})


class PaysTheAction(Lengths):
    def __init__(self, space: str) -> None:
        super().__init__()
        spaces: dict[str, Any] = {
            "box": gymnasium.spaces.Box(-1.0, 2.0, (2,)),
            "discrete": gymnasium.spaces.Discrete(3, start=2),
        }
        self.action_space = spaces[space]

    def step(self, action: Any) -> Any:
        return np.zeros(2, np.float32), float(np.sum(action)), True, False, {}
