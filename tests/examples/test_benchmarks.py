"""Runs the benchmarks for a short time, without checking speeds."""

import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from tests.benchmarks import allreduce, atari_games, pages, papers, record, same_run, scaling
from tests.benchmarks.results import RESULTS, ROOT, Result, append_result, read_results
from tests.end_to_end.processes import stdout_of
from tests.waiting import LIMIT_S

STUDIES = ROOT / "tests/benchmarks/studies"
STUDY_RUNS = {
    "continuous-presets": 20,
    "gala-breakout": 4,
    "gala-games": 10,
    "many-games": 4,
    "mujoco": 6,
    "random-games": 6,
}


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_killed_process_ends_an_allreduce_but_not_gossip() -> None:
    task = replace(allreduce.TASKS["digits"], arguments=("--epochs", "3"))
    survivor, _ = allreduce.run(task, "all-reduce", "killed", 2, LIMIT_S)
    assert "Connection" in survivor.error
    survivor, _ = allreduce.run(task, "zpala", "killed", 2, LIMIT_S)
    assert not survivor.error
    assert survivor.points[-1][1] > task.killed_after


def test_the_files_of_all_tasks_exist() -> None:
    words = [word for task in same_run.TASKS.values() for word in (task.env, *task.options)]
    files = [word.partition(":")[0] for word in words if word.startswith("/")]
    assert files
    assert not [file for file in files if not Path(file).is_file()]


def test_the_presets_are_compared_at_the_cpu_time_of_the_shorter_run() -> None:
    run = {"nodes": 4, "commit": "c", "env_steps": 100, "sampled": [1.0, 3.0], "curve": [(0, 0, 0.0), (9, 100, 8.0)]}
    results = [
        run | {"variant": "pala", "game": "Pong", "cpu_s": 1.0},
        run | {"variant": "gala", "game": "Pong", "cpu_s": 4.0},
        run | {"variant": "pala", "game": "Qbert", "cpu_s": 1.0},
        run | {"variant": "gala", "game": "Qbert"},
    ]
    assert papers.games_table(results).splitlines()[2:] == [
        "| Pong | 2.0 ± 1.0 | 2.0 ± 1.0 | 8.0 | 2.0 | c |",
        "| Qbert | 2.0 ± 1.0 | 2.0 ± 1.0 |  |  | c |",
    ]


def test_atari_3_is_of_the_mean_over_the_seeds_with_its_budget() -> None:
    returns = {"BattleZone": (7067, 19550), "NameThisGame": (6239, 6239), "Phoenix": (4596, 4596)}
    results = [
        {"game": game, "budget": 2_500_000, "sampled": [sampled + offset], "greedy": [greedy]}
        for game, (sampled, greedy) in returns.items()
        for offset in (-1000, 1000)
    ]
    results.append({"game": "Phoenix", "budget": 1000, "sampled": [0], "greedy": [0]})
    lines = atari_games.atari_3_table(results).splitlines()
    # By hand: the games give 13.5, 68.6 and 59.2 % of human play, and 14.5^0.3706 * 69.6^0.5133 * 60.2^0.1015 = 36.0.
    assert "| zpala | 7,067 | 6,239 | 4,596 | 35 % |" in lines
    assert "| zpala, greedy actions | 19,550 | 6,239 | 4,596 | 56 % |" in lines


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_run_of_the_scaling_benchmark_evaluates_its_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scaling, "LEARNER", "--preset cartpole --set run.log_interval_s=0.001")
    arm = scaling.Arm("CartPole", "CartPole-v1", nodes=1, env_steps=4096, budget=2**20, checkpoints=2)
    run = scaling.train(arm, 1, {"exchanges_per_update": 0.0}, tmp_path, episodes=2)
    assert [env_steps for env_steps, _, _ in run["curve"]] == pytest.approx([2048, 4096], abs=256)


def test_a_speed_counts_only_the_last_timings_on_an_idle_machine() -> None:
    timing: Result = {"kind": "timing", "name": "G-16", "cpu_share": 1.0}
    results = [timing | {"env_steps_per_s": 10.0, "cpu_share": 0.2}]
    assert scaling.speed_of(results, "G-16") is None
    results.append(timing | {"env_steps_per_s": 50.0})
    assert scaling.speed_of(results, "G-16") == 50.0
    results += [timing | {"env_steps_per_s": speed} for speed in (25.0, 90.0, 20.0)]
    assert scaling.speed_of(results, "G-16") == 25.0


def test_a_seed_that_stays_below_one_node_does_not_hide_the_other_seed() -> None:
    def run(nodes: int, env_steps: int, last: float) -> Result:
        arm = {"kind": "run", "game": "G", "name": f"G-{nodes}", "nodes": nodes, "env_steps": 800_000}
        return arm | {"curve": [[0, 0.0, 0.0], [env_steps, last, 0.0]]}

    timing = {"kind": "timing", "name": "G-16", "env_steps_per_s": 50.0, "cpu_share": 1.0}
    results = [run(1, 800_000, 30.0), run(16, 60_000, 60.0), run(16, 60_000, 29.0), timing]
    assert scaling.table(results).splitlines()[-2:] == [
        "| G | 16 | 30,000 | 50 | 10.0 |",
        "| G | 16 | not reached |  |  |",
    ]


def test_no_run_starts_from_a_timing_beside_another_load(tmp_path: Path) -> None:
    arm = scaling.atari("Pong", 4)
    data = tmp_path / "scaling.jsonl"
    append_result(data, {"kind": "timing", "name": arm.name, "env_steps_per_s": 10.0, "cpu_share": 0.2})
    with pytest.raises(SystemExit, match="Pong-4 was timed beside another load"):
        scaling.measure([arm], [1], data, tmp_path / "runs", episodes=1)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("name", STUDY_RUNS)
def test_a_study_plans_its_runs(name: str, tmp_path: Path) -> None:
    # The tests don't need MuJoCo, so other tasks with continuous actions stand in for its robots.
    envs = ["--envs", "Pendulum-v1,MountainCarContinuous-v0"] if name in ("mujoco", "continuous-presets") else []
    shown = stdout_of("launch", STUDIES / f"{name}.toml", *envs, "--dry-run", cwd=tmp_path)
    assert f"a study of {STUDY_RUNS[name]} run(s)" in shown


def test_the_studies_are_those_of_the_tables() -> None:
    assert {file.stem for file in STUDIES.glob("*.toml")} == STUDY_RUNS.keys()
    envs = tomllib.loads((STUDIES / "random-games.toml").read_text())["study"]["envs"]
    assert envs == [f"ALE/{game}-v5" for game in atari_games.FURTHER.games]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_finished_study_is_recorded(tmp_path: Path) -> None:
    short = ("--total-env-steps", 160, "-n", 1, "--num-envs", 2, "--set", "environment.max_episode_steps=5")
    stdout_of("launch", "--envs", "ALE/Pong-v5", "--seeds", 7, *short, cwd=tmp_path)
    record.main([str(tmp_path / "runs/study"), str(tmp_path / "data.jsonl"), "--episodes", "2"])
    (run,) = read_results(tmp_path / "data.jsonl")
    assert (run["variant"], run["game"], run["seed"], run["budget"], run["env_steps"]) == ("pala", "Pong", 7, 160, 160)
    assert run["sampled"] == run["greedy"] == [0, 0]
    assert "| `pala` | Pong | 160 | 0.0 | 0.0 ± 0.0 |" in papers.one_node_table([run])


def test_the_tables_of_the_results_are_those_of_their_data() -> None:
    for page, tables in pages.tables().items():
        shown = re.findall(r"<!-- (\S+) -->\n((?:\n\|.*)+)", (RESULTS / page).read_text(encoding="utf-8"))
        assert {name: table.strip() for name, table in shown} == tables, "run: python -m tests.benchmarks.pages"


def test_a_page_links_to_every_data_file() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in RESULTS.glob("*.md"))
    assert not [file.name for file in RESULTS.glob("*.json*") if f"]({file.name})" not in text]
