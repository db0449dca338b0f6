"""``zpala eval`` and ``zpala plot`` for studies and several runs: which runs count, and stored evaluations."""

import json
import random
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from pathlib import Path

import gymnasium
import pytest
from typer.testing import CliRunner

import zpala
from tests.results.test_evaluate import HOSTS, LENGTHS, parameters_of, save
from tests.system.stored_names import name_of
from tests.waiting import LIMIT_S
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, RunDirectoryError
from zpala.results import report, stored_evaluations
from zpala.results.evaluate import EvaluationOptions
from zpala.results.plot import plot_runs
from zpala.results.report import evaluate_paths
from zpala.results.stored_evaluations import Request
from zpala.runs.checkpoints import CheckpointFolder, load_checkpoint
from zpala.runs.directory import NodeDirectory
from zpala.runs.study import StudyRecord, StudyRun, write_record

SHORT = Request(EvaluationOptions(2))


def saved(run, seed, env="CartPole-v1", finish_reason="budget", node="n0", plan=None, **settings):
    """Writes an untrained run, whose training return is its seed."""
    settings = {name.replace("__", "."): value for name, value in settings.items()}
    small = {"network.hidden_sizes": [8], "environment.num_envs": 2, "environment.max_episode_steps": 12}
    config = load_config(None, {"environment.id": env, "run.seed": seed, **small, **settings})
    save(run, node, config, parameters_of(config, seed), finish_reason=finish_reason, plan=plan or {})
    rows = [{"time_s": steps, "env_steps": steps, "charts/cluster_return": seed} for steps in (1, 9)]
    (run / "nodes" / node / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return run


def study(folder, variants=("baseline",), envs=("CartPole-v1",), seeds=(1, 2), absent=()):
    runs = [
        StudyRun(variant=variant, env=env, seed=seed, directory=Path(variant, env, f"seed-{seed}"))
        for variant in variants
        for env in envs
        for seed in seeds
    ]
    folder.mkdir(exist_ok=True)
    write_record(folder, StudyRecord(runs=runs))
    for run in runs:
        if run.seed not in absent:
            saved(folder / run.directory, run.seed, run.env)
    return folder


@pytest.fixture
def played(monkeypatch):
    """Keeps the evaluations in this process, and lists the runs that have played."""
    names = []
    evaluate_runs = stored_evaluations.evaluate_runs

    def record(paths, *arguments, **options):
        names.append(paths[0].name)
        return evaluate_runs(paths, *arguments, **options)

    monkeypatch.setattr(report, "process_count", lambda jobs: 1)
    monkeypatch.setattr(stored_evaluations, "evaluate_runs", record)
    return names


def test_only_the_finished_runs_of_a_study_count_and_the_others_are_named(tmp_path, played):
    folder = study(tmp_path, seeds=range(1, 6), absent=(3, 4, 5)) / "baseline/CartPole-v1"
    saved(folder / "seed-3", 3, finish_reason="signal")
    NodeDirectory(saved(folder / "seed-4", 4, finish_reason="") / "nodes/n0").finish(5)
    result = evaluate_paths([tmp_path], SHORT)
    curves = plot_runs([tmp_path], out=None)
    assert [score.node for score in result.scores] == ["seed 1", "seed 2", "2 seeds"]
    assert "of 2 runs after 9 env_steps of all nodes: mean 1.50\n" in curves
    for text in (result.table(), curves):
        for seed, state in ((3, "unfinished"), (4, "failed"), (5, "not started")):
            assert f"left out ({state}): baseline/CartPole-v1/seed-{seed}" in text
    result = evaluate_paths([tmp_path], SHORT, unfinished=True)
    assert result.scores[-1].node == "4 seeds"
    for text in (result.table(), plot_runs([tmp_path], out=None, unfinished=True)):
        assert "counted, though failed: baseline/CartPole-v1/seed-4" in text


def test_a_study_without_a_finished_run_says_so(tmp_path, played):
    study(tmp_path, absent=(1, 2))
    with pytest.raises(RunDirectoryError, match="no run of this study has started"):
        evaluate_paths([tmp_path], SHORT)
    saved(tmp_path / "baseline/CartPole-v1/seed-2", 2, finish_reason="signal")
    assert "counted, though unfinished: baseline/CartPole-v1/seed-2" in evaluate_paths([tmp_path], SHORT).notes


def test_runs_of_a_variant_with_other_settings_are_not_pooled(tmp_path, played):
    study(tmp_path, variants=("idea",), absent=(2,))
    saved(tmp_path / "idea/CartPole-v1/seed-2", 2, run__total_env_steps=77)
    first, second = evaluate_paths([tmp_path], SHORT).returns
    assert (first.startswith("idea, total_env_steps"), second) == (True, "idea, total_env_steps 77")


@pytest.mark.parametrize(
    ("first", "second", "label", "change"),
    [
        ({}, {"node__num_envs": 64}, "num_envs 64", "node.num_envs from none to 64"),
        ({}, {"run__target_return": 9.0}, "target_return 9.0", "run.target_return from none to 9.0"),
        (
            {},
            {"environment__args__sutton_barto_reward": True},
            "sutton_barto_reward true",
            "environment.args.sutton_barto_reward from not given to true",
        ),
        (
            {"plan": {"device": "cuda", "overlap": True}},
            {"plan": {"device": "cpu", "overlap": False}},
            "planned device cpu",
            "planned device from cuda to cpu; planned overlap from true to false",
        ),
    ],
)
def test_runs_that_differ_are_variants_and_a_note_has_each_change(tmp_path, played, first, second, label, change):
    runs = [saved(tmp_path / "a", 1, **first), saved(tmp_path / "b", 2, **second)]
    assert f"{label} changes {change}" in evaluate_paths(runs, SHORT).notes
    assert f"{label} changes {change}" in plot_runs(runs, out=None).splitlines()


def test_a_run_of_an_earlier_version_without_a_plan_is_a_seed_of_a_new_one(tmp_path, played):
    runs = [saved(tmp_path / "a", 1), saved(tmp_path / "b", 2, plan={"device": "cpu"})]
    assert list(evaluate_paths(runs, SHORT).returns) == ["1 node"]


class Tag(zpala.Callback):
    def __init__(self, trial):
        self.trial = trial


def test_columns_are_named_after_settings_instead_of_pickled_objects(tmp_path, played):
    runs = [
        saved(tmp_path / str(trial), 1, algorithm__gamma=gamma, run__callbacks=[name_of(Tag(trial))])
        for trial, gamma in enumerate((0.5, 0.9, 0.9))
    ]
    result = evaluate_paths(runs[:2], SHORT)
    assert list(result.returns) == ["gamma 0.5", "gamma 0.9"]
    assert "run.callbacks from [Tag #1] to [Tag #2]" in result.table()
    assert list(evaluate_paths(runs[1:], SHORT).returns) == ["callbacks [Tag #1]", "callbacks [Tag #2]"]


def limited(steps):
    return gymnasium.make("CartPole-v1", max_episode_steps=steps)


def test_two_environments_with_one_label_are_two_games(tmp_path, played):
    files = [tmp_path / folder / "short_plant.py" for folder in ("a", "b", "copy")]
    for file, steps in zip(files, (3, 5, 3), strict=True):
        file.parent.mkdir()
        file.write_text(f"import gymnasium as g\ndef make():\n    return g.make('CartPole-v1', {steps})\n")
    for label, envs in {
        "limited": [name_of(partial(limited, steps)) for steps in (3, 5, 3)],
        "short_plant.py:make": [f"{file}:make" for file in files],
    }.items():
        runs = [saved(tmp_path / label[:5] / str(seed), seed, env) for seed, env in enumerate(envs)]
        assert evaluate_paths(runs, SHORT).returns == {"1 node": {f"{label} #1": [3, 3], f"{label} #2": [5]}}
        assert f"{label} #2 is the environment of 1" in plot_runs(runs, out=None)


def test_an_earlier_checkpoint_never_passes_for_the_final_model(tmp_path, played):
    run = study(tmp_path) / "baseline/CartPole-v1/seed-2"
    final = load_checkpoint(run / "nodes/n0")
    earlier = replace(final, state={**final.state, "finish_reason": "running"})
    folder = CheckpointFolder(run / "nodes/n0/checkpoints", "n0")
    path = folder.write(earlier)
    (folder.write(final, final=True) / "model.safetensors").write_bytes(b"cut short")
    result = evaluate_paths([tmp_path], SHORT)
    assert [score.node for score in result.scores] == ["seed 1"]
    assert "seed-2: its final model is damaged" in result.table()
    assert "*: includes a run that has not finished" in evaluate_paths([tmp_path], SHORT, unfinished=True).notes
    assert "the newest checkpoint is damaged" in evaluate_paths([run], SHORT).table()
    assert (
        f"counted, though not the final model: {path}" in evaluate_paths([run.with_name("seed-1"), path], SHORT).notes
    )


def priced(prices):
    file = Path(prices) / "price" if Path(prices).is_dir() else Path(prices)
    return gymnasium.wrappers.TransformReward(limited(2), lambda reward: float(file.read_text()))


@pytest.mark.parametrize("name", ["data", "data/price"])
def test_a_changed_file_that_an_argument_names_plays_again(tmp_path, played, name):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/price").write_text("1")
    saved(tmp_path / "study/seed-1", 1, f"{__name__}:priced", environment__args__prices=str(tmp_path / name))
    assert evaluate_paths([tmp_path / "study"], SHORT).scores[-1].mean == 2
    assert evaluate_paths([tmp_path / "study"], SHORT).stored == ("seed-1",)
    (tmp_path / "data/price").write_text("20")
    assert evaluate_paths([tmp_path / "study"], SHORT).scores[-1].mean == 40


@pytest.mark.slow
def test_evaluations_in_threads_leave_the_global_generators_to_the_caller(tmp_path):
    run = saved(tmp_path, 1, "tests.results.test_evaluate:GlobalDice")
    alone = evaluate_paths([run], SHORT)
    random.seed(1)
    own = random.Random(1)
    with ThreadPoolExecutor(2) as pool:
        results = [pool.submit(evaluate_paths, [run], SHORT) for _ in range(2)]
        while wait(results, timeout=0.001).not_done:
            assert random.random() == own.random()
    assert [result.result() for result in results] == [alone, alone]


def test_only_a_change_of_code_sets_runs_apart(tmp_path, played):
    source = tmp_path / "commented_plant.py"
    text = "import gymnasium\ndef make():\n    return gymnasium.make('CartPole-v1')\n"
    for seed, addition in enumerate(("", "# a comment\n", "COST = 1\n")):
        source.write_text(text + addition)
        saved(tmp_path / f"study/seed-{seed}", seed, f"{source}:make")
    returns = evaluate_paths([tmp_path / "study"], SHORT).returns
    assert [len(games["commented_plant.py:make"]) for games in returns.values()] == [2, 1]
    assert all(re.fullmatch(r"commented_plant\.py \w{8}", label) for label in returns)


def test_listed_runs_are_grouped_by_their_settings_and_nodes(tmp_path, played):
    """Each directory has the files of one node, as if the others had failed."""
    runs = [saved(tmp_path / f"r{seed}", seed) for seed in (1, 2, 3)]
    for run, nodes in zip(runs, (2, 2, 4), strict=True):
        (run / "hosts.txt").write_text("".join(HOSTS.splitlines(keepends=True)[:nodes]))
    (tmp_path / "latest").symlink_to(runs[0])
    shutil.copytree(runs[0], tmp_path / "copy")
    (tmp_path / "empty/nodes/n0").mkdir(parents=True)
    result = evaluate_paths([*runs, *(tmp_path / name for name in ("latest", "copy", "empty"))], SHORT)
    assert {label: len(games["CartPole-v1"]) for label, games in result.returns.items()} == {"2 nodes": 2, "4 nodes": 1}
    assert f"): {tmp_path / 'copy'}" in result.table(), "it repeats a seed"
    assert "empty is left out" in result.table()
    assert isinstance(evaluate_paths([runs[0], tmp_path / "latest"], SHORT), zpala.Evaluation)
    with pytest.raises(ConfigError, match="--all-nodes"):
        evaluate_paths(runs, Request(EvaluationOptions(1, all_nodes=True)))
    with pytest.raises(RunDirectoryError, match="typo"):
        evaluate_paths([*runs, tmp_path / "typo"], SHORT)


def test_nodes_that_never_averaged_are_not_judged_by_their_average(tmp_path, played):
    for node in ("n0", "n1"):
        saved(tmp_path / "seed-1", 1, node=node, gossip__enabled=False)
    assert "n0 counts, because the nodes never averaged their models: seed-1" in evaluate_paths([tmp_path], SHORT).notes


def test_the_controller_plays_once_for_all_seeds(tmp_path, played):
    runs = [saved(tmp_path / str(seed), seed, LENGTHS) for seed in (1, 2)]
    result = evaluate_paths(runs, replace(SHORT, overrides={"environment.controller": 0}))
    assert [score.node for score in result.scores] == ["controller", "seed 1", "seed 2", "2 seeds"]
    assert json.loads(result.json())["games"][0]["comparison"]["unit"] == "seeds"


def test_an_evaluation_is_stored_until_its_model_or_options_change(tmp_path, played):
    folder = study(tmp_path / "study")

    def plays(request=SHORT, **options):
        played.clear()
        evaluate_paths([folder], request, **options)
        return played

    first = evaluate_paths([folder], SHORT)
    folder = folder.rename(tmp_path / "moved")
    assert not plays()
    again = evaluate_paths([folder], SHORT)
    assert again == first
    assert ["stored evaluations were used for 2" in result.table() for result in (first, again)] == [False, True]
    assert len(plays(fresh=True)) == 2
    for options in ({"episodes": 3}, {"seed": 1}, {"stochastic": True}, {"num_envs": 1}):
        assert len(plays(Request(replace(SHORT.options, **options)))) == 2
    assert len(plays(replace(SHORT, overrides={"environment.args.sutton_barto_reward": True}))) == 2
    node = folder / "baseline/CartPole-v1/seed-2/nodes/n0"
    trained = load_checkpoint(node)
    model = {name: array + 1 for name, array in trained.model.items()}
    CheckpointFolder(node / "checkpoints", "n0").write(replace(trained, model=model), final=True)
    assert plays() == ["seed-2"]
    for file in folder.glob("*/*/seed-1/evaluations/*"):
        file.write_text('{"scores": [')
    assert plays() == ["seed-1"]


def test_an_edited_environment_plays_again_and_every_table_says_so(tmp_path, played):
    source = tmp_path / "edited_plant.py"
    text = "import gymnasium as g\ndef make():\n    return g.wrappers.TransformReward(g.make('CartPole-v1'), {})\n"
    source.write_text(text.format("abs"))
    saved(tmp_path / "study/seed-1", 1, f"{source}:make")
    assert zpala.evaluate(tmp_path / "study", episodes=1).scores[-1].mean > 0
    source.write_text(text.format("lambda reward: -reward"))
    assert zpala.evaluate(tmp_path / "study", episodes=1).scores[-1].mean < 0
    stored = zpala.evaluate(tmp_path / "study", episodes=1, out=tmp_path / "table.tex")
    assert stored.stored
    assert "played with the edited edited_plant.py, not with the code of training: seed-1" in stored.notes
    assert "dagger" in (tmp_path / "table.tex").read_text()
    assert "the edited edited_plant.py" in zpala.evaluate(tmp_path / "study/seed-1", episodes=1).table()


def test_a_folder_that_cannot_be_written_still_gets_its_report(tmp_path, played):
    """A file blocks the folder, because root may write anywhere."""
    (saved(tmp_path / "seed-1", 1) / "evaluations").touch()
    assert evaluate_paths([tmp_path], SHORT).scores[-1].episodes == 2


@pytest.mark.slow
def test_one_command_writes_tables_and_a_figure_from_several_processes(tmp_path, monkeypatch):
    folder = study(tmp_path / "study", ("baseline", "idea"), ("CartPole-v1", "Acrobot-v1"), seeds=(1,))
    monkeypatch.setattr(report, "process_count", lambda jobs: 2)
    files = [tmp_path / f"out.{suffix}" for suffix in ("csv", "md", "tex", "pdf", "svg")]
    arguments = ["eval", str(folder), "--episodes", "2", "--json", *(f"--out={file}" for file in files)]
    document = json.loads(CliRunner().invoke(app, arguments, catch_exceptions=False).stdout)
    assert document["summary"]["idea"]["probability of improvement"] == {"value": 0.5, "interval": None}
    assert all("P(better than baseline)" in files[index].read_text() for index in (1, 2, 4))
    assert files[0].read_text().startswith("variant,game,")
    assert files[3].read_bytes().startswith(b"%PDF")
    with pytest.raises(ConfigError, match="no_such_argument"):
        evaluate_paths([folder], replace(SHORT, overrides={"environment.args.no_such_argument": 1}))
    monkeypatch.setattr(report, "process_count", lambda jobs: 1)
    assert json.loads(evaluate_paths([folder], SHORT, fresh=True).json()) == document
    with pytest.raises(ConfigError, match=r"out\.xlsx"):
        evaluate_paths([folder], SHORT, out=[tmp_path / "out.xlsx"])


@pytest.mark.slow
def test_atari_games_with_other_settings_share_a_summary_and_are_named(tmp_path, played):
    """Nobody scores within three steps, so the scores follow from those of random play and of the human."""
    short = {"environment__max_episode_steps": 3, "environment__num_envs": 1}
    runs = [
        saved(tmp_path / "pong", 1, "ALE/Pong-v5", **short),
        saved(tmp_path / "boxing", 1, "ALE/Boxing-v5", algorithm__gamma=0.9, **short),
    ]
    result = evaluate_paths(runs, Request(EvaluationOptions(1)))
    assert result.summary["1 node"]["median"].value == pytest.approx((-0.1 / 12 + 20.7 / 35.3) / 2)
    assert "0.9 for boxing" in result.table()


@pytest.mark.slow
def test_the_plot_of_a_study_needs_no_pytorch(tmp_path):
    folder = study(tmp_path / "study", ("baseline", "idea"), ("CartPole-v1", "Acrobot-v1"), seeds=(1, 2, 3))
    script = (
        "import sys, pathlib, zpala.results.plot as p\n"
        "print(p.plot_runs([pathlib.Path(sys.argv[1])], out=pathlib.Path(sys.argv[2]), sps=True))\n"
        "assert 'torch' not in sys.modules"
    )
    command = [sys.executable, "-c", script, folder, tmp_path / "curves.pdf"]
    text = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=LIMIT_S, check=True).stdout
    assert "2.00 ± 0.58" in text
    assert "normalised IQM" in text
