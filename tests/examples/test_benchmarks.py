"""Runs the benchmarks for a short time, without checking speeds."""

import importlib.util
import json
import re
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.benchmarks import allreduce, default_plan, libraries, pages, papers, same_run, sb3, scaling, stopwatch
from tests.benchmarks.results import RESULTS, Result, append_result, read_results
from tests.waiting import LIMIT_S
from zpala.config.precedence import load_config
from zpala.errors import ConfigError


@pytest.mark.parametrize(("restart_at", "window_at"), [(None, 56.0), (58.0, 62.0)])
def test_the_stopwatch_times_whole_updates_after_the_warm_up(
    restart_at: float | None, window_at: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Updates of 10 env_steps: two fill the buffer, one compiles, two are still slow, and then each takes 2 s.
    end_times = [1.0, 2.0, 50.0, 53.0, 56.0, 58.0, 60.0, 62.0, 64.0, 66.0, 68.0, 99.0]
    result = tmp_path / "result.json"
    watch = stopwatch.Stopwatch(str(result), learning_starts=25, warmup_s=4.0, window_s=5.0)
    for update, end_time in enumerate(end_times, start=1):
        monkeypatch.setattr(stopwatch, "time", SimpleNamespace(monotonic=partial(float, end_time), process_time=float))
        if end_time == restart_at:
            watch.restart()
        watch.updated(10 * update)
    measured = json.loads(result.read_text())
    assert (measured["first_update_at"], measured["window_at"]) == (50.0, window_at)
    assert (measured["window_s"], measured["env_steps_per_s"]) == (6.0, 5.0)


def test_the_default_plan_is_compared_with_the_best_median() -> None:
    times: dict[int, list[float | None]] = {1: [10.0, 30.0, None], 2: [20.0, 20.0, 90.0], 4: [5.0, None, None]}
    results = [
        {"task": "a", "level": 3.0, "nodes": nodes, "is_default": nodes == 1, "seconds": seconds}
        for nodes, seeds in times.items()
        for seconds in seeds
    ]
    assert default_plan.table(results).splitlines()[-1] == "| a | 3 | 1 | 30 | 20 | not reached | 1.50 |"


@pytest.mark.parametrize("task", libraries.TASKS)
def test_stable_baselines3_has_the_settings_of_every_task(task: str) -> None:
    recipe = sb3.translate(libraries.task_config(libraries.TASKS[task]))
    assert task == f"{recipe.algorithm.lower()}-{'images' if recipe.images else 'vectors'}"


def test_settings_that_stable_baselines3_lacks_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"algorithm\.double"):
        sb3.translate(load_config(None, {"algorithm.name": "dqn"}))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="pins processes to a core")
def test_the_libraries_do_the_same_work(tmp_path: Path) -> None:
    pytest.importorskip("stable_baselines3", reason="needs the dependency group speed")
    learners = ["zpala-plain", "sb3"]
    if importlib.util.find_spec("sbx"):
        learners.append("sbx")
    out = tmp_path / "libraries.jsonl"
    timing = ["--warmup", "0", "--seconds", "0.1"]
    assert libraries.main(["--tasks", "dqn-vectors", "--learners", *learners, *timing, "--data", str(out)]) == 0
    parameters = (6 + 1) * 256 + (256 + 1) * 256 + (256 + 1) * 3  # Acrobot has 6 observations and 3 actions
    work = {run["learner"]: (run["parameters"], run["optimizer_steps_per_update"]) for run in read_results(out)}
    assert work == dict.fromkeys(learners, (parameters, 64 // 4))


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_run_of_the_papers_stops_early_resumes_and_is_evaluated_once(tmp_path: Path) -> None:
    run = papers.Run("--preset cartpole -n 1 --total-env-steps 100000000 --set run.log_interval_s=0.2")
    papers.train(run, tmp_path / "run", stop_at=100)
    first = papers.read_run("run", run, tmp_path / "run")
    papers.train(run, tmp_path / "run", stop_at=first["env_steps"] + 100)
    second = papers.read_run("run", run, tmp_path / "run")
    assert (first["resumes"], second["resumes"]) == (0, 1)
    assert second["env_steps"] > first["env_steps"]
    assert not second["is_over"]
    assert not second["evaluation"]
    read_ended = partial(papers.read_run, "run", replace(run, stop_at=100), tmp_path / "run")
    ended = read_ended()
    assert len(ended["evaluation"]) == 30
    stored = ended | {"evaluation": [-1.0]}
    assert read_ended([stored]) == stored
    outdated = [stored | {"commit": "another"}, stored | {"env_steps": 1}, stored | {"is_over": False}]
    assert len(read_ended(outdated)["evaluation"]) == 30


def test_a_run_of_the_papers_that_began_anew_does_not_replace_a_better_result() -> None:
    short = {"name": "run", "env_steps": 1, "is_over": False}
    long = {"name": "run", "env_steps": 9, "is_over": False}
    finished = {"name": "run", "env_steps": 5, "is_over": True}
    for worse, better in ((short, long), (long, finished)):
        assert papers.merge([worse], {"run": better}) == {"run": better}
        assert papers.merge([better], {"run": worse}) == {"run": better}


def test_the_presets_are_compared_at_the_cpu_time_of_the_shorter_run() -> None:
    run = {"is_over": True, "env_steps": 100, "evaluation": [1.0, 3.0], "curve": [(0, 0, 0.0), (9, 100, 8.0)]}
    results = [
        run | {"name": "pala-4-pong", "cpu_hours": 1.0},
        run | {"name": "gala-4-pong", "cpu_hours": 4.0},
        run | {"name": "pala-4-qbert", "cpu_hours": 1.0},
        run | {"name": "gala-4-qbert", "cpu_hours": 1.0, "is_over": False},
    ]
    lines = papers.games_table(results).splitlines()
    assert "| Pong | 2.0 ± 1.0 | 2.0 ± 1.0 | 1.00 | 4.00 | 8.0 | 2.0 |" in lines
    assert "| Qbert | 2.0 ± 1.0 |  | 1.00 |  |  |  |" in lines
    assert not any("Seaquest" in line for line in lines)


@pytest.mark.slow
def test_a_run_of_the_scaling_benchmark_evaluates_its_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(scaling.LEARNERS, "a2c", "--preset cartpole --set run.log_interval_s=0.001")
    arm = scaling.Arm("CartPole", "CartPole-v1", nodes=1, env_steps=4096, budget=2**20, checkpoints=2)
    run = scaling.train(arm, 1, {"exchanges_per_update": 0.0}, tmp_path, episodes=2)
    assert [env_steps for env_steps, _, _ in run["curve"]] == pytest.approx([2048, 4096], abs=256)


def test_the_speed_up_counts_only_the_last_timings_on_an_idle_machine() -> None:
    run: Result = {"kind": "run", "game": "G", "learner": "a2c", "env_steps": 600}
    one = run | {"name": "G-1", "nodes": 1, "curve": [[300, 10.0, 0.0], [600, 30.0, 0.0]]}
    many: Result = run | {"name": "G-16", "nodes": 16, "curve": [[40, 20.0, 0.0], [60, 40.0, 0.0]]}
    timing: Result = {"kind": "timing", "name": "G-1", "env_steps_per_s": 100.0, "cpu_share": 1.0}
    results = [one, many, timing, timing | {"name": "G-16", "env_steps_per_s": 10.0, "cpu_share": 0.2}]
    assert scaling.speed_ups(results, many) == ["12.0", ""]
    results.append(timing | {"name": "G-16", "env_steps_per_s": 50.0})
    assert scaling.speed_ups(results, many) == ["12.0", "6.0"]
    results += [timing | {"name": "G-16", "env_steps_per_s": speed} for speed in (25.0, 90.0, 20.0)]
    assert scaling.speed_ups(results, many) == ["12.0", "3.0"]
    assert scaling.speed_ups(results, many | {"curve": many["curve"][:1]}) == ["not reached", "not reached"]


def test_a_seed_that_stays_below_one_node_does_not_hide_the_other_seed() -> None:
    def run(nodes: int, env_steps: int, last: float) -> Result:
        arm = {"kind": "run", "game": "G", "name": f"G-{nodes}", "learner": "a2c", "nodes": nodes, "env_steps": 800}
        curve = [[0, 0.0, 0.0], [env_steps, last, 0.0]]
        return arm | {"exchanges_per_update": 1.0, "curve": curve, "after_final_averaging": [last, 0.0]}

    # The level is 30. The single nodes count with 800 and 600 env_steps, and the first seed of 16 nodes needs 25.
    results = [run(1, 800, 20.0), run(1, 800, 40.0), run(16, 50, 60.0), run(16, 50, 29.0)]
    for name, speed in (("G-1", 100.0), ("G-16", 50.0)):
        results.append({"kind": "timing", "name": name, "env_steps_per_s": speed, "cpu_share": 1.0})
    assert scaling.table(results).splitlines()[-2:] == [
        "| G-1 | 2 | 800 | 1.00 | 100 | 20, 40 |  |  |",
        "| G-16 | 2 | 50 | 1.00 | 50 | 60, 29 | 28.0, not reached | 14.0, not reached |",
    ]
    results.append(run(16, 50, 30.0))
    last_row = "| G-16 | 3 | 14.0 to 28.0; 1 not reached | 7.0 to 14.0; 1 not reached |"
    assert scaling.gain_table(results).splitlines()[2:] == [last_row]


def test_no_run_starts_from_a_timing_beside_another_load(tmp_path: Path) -> None:
    arm = scaling.atari("Pong", 4)
    data = tmp_path / "scaling.jsonl"
    append_result(data, {"kind": "timing", "name": arm.name, "env_steps_per_s": 10.0, "cpu_share": 0.2})
    with pytest.raises(SystemExit, match="Pong-4 was timed beside another load"):
        scaling.measure([arm], [1], data, tmp_path / "runs", episodes=1)


def test_the_runs_with_and_without_the_scaling_rule_share_a_row() -> None:
    run: Result = {"kind": "run", "game": "MinAtar", "learner": "a2c", "nodes": 4, "env_steps": 600}
    results = [
        run | {"name": "without", "has_rule": False, "after_final_averaging": [11.5, 1.0]},
        run | {"name": "with", "has_rule": True, "after_final_averaging": [22.5, 1.0]},
        {"kind": "timing", "name": "without", "env_steps_per_s": 300.0, "cpu_share": 1.0},
    ]
    assert scaling.rule_table(results).splitlines()[-1] == "| a2c | 4 | 22.5 | 11.5 |  | 300 |"


def test_the_tables_of_the_results_are_those_of_their_data() -> None:
    for page, tables in pages.tables().items():
        shown = re.findall(r"<!-- (\S+) -->\n((?:\n\|.*)+)", (RESULTS / page).read_text(encoding="utf-8"))
        assert {name: table.strip() for name, table in shown} == tables, "run: python -m tests.benchmarks.pages"


def test_a_page_links_to_every_data_file() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in RESULTS.glob("*.md"))
    assert not [file.name for file in RESULTS.glob("*.json*") if f"]({file.name})" not in text]
