"""``zpala plot``: points, means and speeds against numbers computed by hand; reproducible plots and CSV."""

import csv
import json
import re
import sys
import tracemalloc
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.environments.pools import environment_spec
from zpala.cli import commands as cli
from zpala.cluster.dashboard import chart_lines
from zpala.config.precedence import load_config
from zpala.errors import ConfigError, RunDirectoryError
from zpala.results.curves import SPS, csv_text, mean_curve, read_runs, seeds_curve, title
from zpala.results.metrics_index import POINTS_MAX, MetricsIndex
from zpala.results.plot import plot_runs
from zpala.runs.absent_nodes import Evaluators
from zpala.runs.directory import NodeDirectory, create_node_directory
from zpala.runs.manifest import add_revision, make_manifest

SPEC = replace(environment_spec("CartPole-v1"), is_batched=False)
HEADER = "label,run,node,time_s,env_steps,cluster_env_steps,return,return_count,cluster_return,sps\n"
PNG = b"\x89PNG\r\n\x1a\n"


def rows_of(speeds: Sequence[float], interval_s: float = 10.0) -> list[dict[str, Any]]:
    """One row per entry: that many env_steps/s for one interval. No game ends in the first interval."""
    rows: list[dict[str, Any]] = []
    env_steps = 0.0
    for index, sps in enumerate(speeds, start=1):
        env_steps += sps * interval_s
        row = {
            "time_s": index * interval_s,
            "env_steps": int(env_steps),
            "cluster_env_steps": 2 * int(env_steps),
            "phase": "running",
        }
        if index > 1:
            row |= {
                "charts/episodic_return": -20.0 + index,
                "charts/episodic_return_count": min(index, 100),
                "charts/cluster_return": -19.5,
            }
        rows.append(row)
    return rows


def make_run(run: Path, nodes: Mapping[str, Sequence[Mapping[str, Any]]], **overrides: object) -> Path:
    config = load_config(None, {key.replace("__", "."): value for key, value in overrides.items()})
    for name, rows in nodes.items():
        directory = create_node_directory(run, name, config_toml=config.to_toml(), hosts_text="")
        add_revision(directory.path, make_manifest(config, SPEC))
        (directory.path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return run


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return make_run(
        tmp_path / "pair", {"n0": rows_of([100] * 6), "n1": rows_of([200] * 5)}, run__seed=3, environment__num_envs=8
    )


def in_cluster(rows: Sequence[Mapping[str, Any]], joined_s: float, nodes: int = 3) -> list[dict[str, Any]]:
    """The ``rows`` of a process that began at ``joined_s``, in a run that makes 1,000 env_steps per second."""
    start_s = joined_s - rows[0]["time_s"] + 10
    times_s = [start_s + row["time_s"] for row in rows]
    return [
        {**row, "cluster_time_s": time_s, "cluster_env_steps": 1000 * time_s, "cluster_nodes": nodes}
        for row, time_s in zip(rows, times_s, strict=True)
    ]


@pytest.mark.parametrize("lines", [1, 3, 8])
def test_one_directory_has_the_number_of_nodes_that_trained(tmp_path: Path, lines: int) -> None:
    run = make_run(tmp_path, {"n0": in_cluster(rows_of([100] * 3), 0)})
    (run / "hosts.txt").write_text("".join(f"n{rank} gpu{rank}:5670\n" for rank in range(lines)))
    (curves,) = read_runs([run])
    assert curves.label == "3 nodes"
    assert "only of n0" in curves.coverage()[0]
    assert "no data" not in " ".join(curves.coverage())


def test_a_row_whose_run_time_is_stale_makes_no_gap(tmp_path: Path) -> None:
    rows = in_cluster(rows_of([100] * 4), 0)
    rows[1]["cluster_time_s"] = rows[0]["cluster_time_s"]  # The node wrote this row as soon as a suspension ended.
    (run,) = read_runs([make_run(tmp_path, {"n0": rows})])
    assert not run.curves[0].gaps()


def test_the_files_of_all_nodes_need_no_note(tmp_path: Path) -> None:
    nodes = {"n0": in_cluster(rows_of([100] * 9), 0, nodes=2), "n1": in_cluster(rows_of([100] * 3), 60, nodes=2)}
    assert not read_runs([make_run(tmp_path, nodes)])[0].coverage()


@pytest.mark.slow
def test_a_late_node_is_drawn_at_the_time_of_the_run_and_says_where_it_begins(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run", {"n2": in_cluster(rows_of([100] * 3), 110)})
    text = plot_runs([run], out=tmp_path / "late.svg", over="minutes")
    assert "n2 has no data before 120,000 env_steps (minute 2.0)" in text
    assert "120,000" in (tmp_path / "late.svg").read_text()
    for source in (run, tmp_path / "late.csv"):
        (node,) = read_runs([source])[0].curves
        assert (60 * node.positions("minutes")).tolist() == pytest.approx([120, 130, 140])


def test_a_restart_keeps_the_points_of_a_run_that_other_nodes_continued(tmp_path: Path) -> None:
    rows = rows_of([100] * 4)
    killed_without_a_checkpoint = [*in_cluster(rows, 0), *in_cluster(rows[:2], 110)]
    (run,) = read_runs([make_run(tmp_path / "continued", {"n1": killed_without_a_checkpoint})])
    assert run.curves[0].positions("env_steps").tolist() == [10_000, 20_000, 30_000, 40_000, 120_000, 130_000]
    assert run.curves[0].positions("env_steps_per_node").tolist() == [1000, 2000, 3000, 4000, 4000, 5000]
    assert "n1 has no data from 40,000 to 120,000 env_steps (minute 2.0)." in run.coverage()
    all_killed = [*in_cluster(rows, 0), *in_cluster(rows[2:], 20)]
    (run,) = read_runs([make_run(tmp_path / "repeated", {"n1": all_killed})])
    assert run.curves[0].positions("env_steps").tolist() == [10_000, 20_000, 30_000, 40_000]


def test_evaluations_on_another_machine_are_named(run: Path) -> None:
    (run / "hosts.txt").write_text("far 10.0.0.3:5670\nn0 10.0.0.1:5670\nn1 10.0.0.2:5670\n")
    Evaluators(ranks=frozenset({0})).write(run / "nodes/n0")
    with pytest.raises(ConfigError, match=r"--metric eval/return: .* far \(10.0.0.3:5670\)"):
        plot_runs([run], out=None, metric="eval/return")


def test_points_are_thinned_and_keep_both_ends(tmp_path: Path) -> None:
    rows = rows_of([100 + index % 7 for index in range(3000)])
    (thinned,) = read_runs([make_run(tmp_path, {"n0": rows})])[0].curves
    time_s = thinned.metric("time_s")
    assert (len(time_s), time_s[0], time_s[-1]) == (POINTS_MAX, 10, 30_000)
    env_steps = (thinned.metric(SPS) * np.diff(time_s, prepend=0.0)).sum()
    assert env_steps == pytest.approx(rows[-1]["env_steps"]), "no env_step is lost between the kept points"


@pytest.mark.parametrize("evaluation", [{}, {"eval/return": 1.0}])
def test_more_rows_take_almost_no_more_memory(evaluation, tmp_path, monkeypatch):
    monkeypatch.setattr("zpala.results.metrics_index.EVALUATIONS_MAX", 100)
    peaks = []
    for count in (1000, 3000):
        run = make_run(tmp_path / str(count), {"n0": [row | evaluation for row in rows_of([100] * count)]})
        tracemalloc.start()
        read_runs([run])
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert (peaks[1] - peaks[0]) / 2000 < 200, "bytes for each row"


def test_an_index_follows_a_file_that_grows_or_is_replaced(tmp_path):
    rows = rows_of([100] * 4)
    text = "".join(json.dumps(row) + "\n" for row in rows)
    file = tmp_path / "metrics.jsonl"
    index = MetricsIndex(file)
    for content, expected in (
        (text[: text.index("\n") + 1], rows[:1]),
        (text[:-9], rows[:3]),
        (text, rows),
        (text.partition("\n")[2], rows[1:]),
    ):
        file.write_text(content)
        assert index.curve_rows() == expected


def test_the_mean_is_of_the_nodes_that_have_a_value() -> None:
    x = np.array([0.0, 10.0])
    grid, mean = mean_curve(
        [(x, np.array([0.0, 10.0])), (x + 5, np.array([20.0, 20.0])), (x, np.array([np.nan, np.nan]))]
    )
    expected = [grid_x if grid_x < 5 else (grid_x + 20) / 2 if grid_x <= 10 else 20 for grid_x in grid]
    np.testing.assert_allclose(mean, expected)
    assert (grid[0], grid[-1]) == (0, 15)
    assert len(mean_curve([])[0]) == 0


def test_the_mean_of_seeds_has_an_error_from_three_on() -> None:
    x = np.array([0.0, 10.0])
    lines = [(x + shift, np.full(2, value)) for shift, value in enumerate((1.0, 2.0, 6.0))]
    grid, mean, error = seeds_curve(lines)
    assert (grid[0], grid[-1]) == (2, 10), "all runs have a value there"
    assert (mean[0], error[0]) == pytest.approx((3, (7 / 3) ** 0.5))
    assert np.isnan(seeds_curve(lines[:2])[2]).all()
    assert len(seeds_curve([(x, x), (x + 11, x)])[0]) == 0


@pytest.mark.slow
def test_seeds_are_one_line(tmp_path: Path) -> None:
    runs = [
        make_run(
            tmp_path / f"{gamma}-{seed}", {"n0": rows_of([100] * (6 + seed))}, run__seed=seed, algorithm__gamma=gamma
        )
        for gamma in (0.1, 0.2)
        for seed in (1, 2, 3)
    ]
    (tmp_path / "latest").symlink_to(runs[-1])
    text = plot_runs([*runs, tmp_path / "latest"], out=tmp_path / "curves.png", over="env_steps_per_node")
    line = "gamma 0.1: training return of 3 runs after 7,000 env_steps per node: "
    line += "mean -19.5, standard error 0.00"
    assert {line, line.replace("0.1", "0.2")} <= set(text.splitlines())
    assert re.search(r"P\(better than gamma 0.1\) +0.50\n", text)
    assert [run.label for run in read_runs([tmp_path / "curves.csv"])] == ["gamma 0.1"] * 3 + ["gamma 0.2"] * 3
    assert "after 1.2 minutes of training" in plot_runs(
        runs, out=tmp_path / "minutes.svg", over="minutes", baseline=-21
    )
    assert "<!-- 0.2 -->" in (tmp_path / "minutes.svg").read_text()
    assert "<!-- baseline (-21) -->" in (tmp_path / "minutes.svg").read_text()


def test_a_repeated_seed_is_not_taken_for_another_seed(tmp_path: Path) -> None:
    runs = [
        make_run(tmp_path / name, {"n0": rows_of([100] * 6)}, run__seed=seed)
        for name, seed in (("a", 1), ("b", 1), ("c", 2))
    ]
    assert "return of 2 runs" not in plot_runs(runs[:2], out=None)
    assert "return of 2 runs" in plot_runs(runs, out=None)


def test_directories_of_several_machines_are_one_run(tmp_path: Path) -> None:
    runs = [
        make_run(tmp_path / name, {name: rows_of([1] * 3)}, environment__id=f"/home/{name}/mine.py:make")
        for name in ("a", "b")
    ]
    for run, late in zip(runs, ("", "b 10.0.0.12:5670  # new\n"), strict=True):
        (run / "hosts.txt").write_text("a 10.0.0.11:5670\n" + late)
    (found,) = read_runs(runs)
    assert (found.label, [curve.node for curve in found.curves]) == ("2 nodes", ["a", "b"])
    assert title([found]).startswith("mine.py:make, A2C")
    for run, digit in zip(runs, "01", strict=True):
        NodeDirectory(run / "nodes" / run.name).record(run=16 * digit)
    assert len(read_runs(runs)) == 2, "their ids show that they are different runs"


def test_the_plot_and_its_points(run: Path, tmp_path: Path) -> None:
    out = tmp_path / "results" / "curves.png"
    text = plot_runs([run], out=out, sps=True)
    assert out.read_bytes().startswith(PNG)
    assert str(out) in text
    assert text.count(" -19.5 ") == 2, "both nodes show the training return of the run"
    with out.with_suffix(".csv").open(newline="") as file:
        points = list(csv.DictReader(file))
    assert [point["node"] for point in points] == ["n0"] * 6 + ["n1"] * 5
    assert (points[0]["label"], points[0]["run"]) == ("2 nodes", "pair")
    assert [points[1][key] for key in ("return", "return_count", "cluster_return")] == ["-18", "2", "-19.5"]
    assert points[0]["return"] == points[0]["cluster_return"] == ""
    assert (points[5]["time_s"], points[5]["env_steps"], points[5]["cluster_env_steps"]) == ("60", "6000", "12000")
    assert {point["sps"] for point in points} == {"100", "200"}


def test_the_controller_has_a_line_only_where_it_has_played(tmp_path: Path) -> None:
    rows = [row | {"eval/return": 1.0} for row in rows_of([100, 100])]
    baselines = {
        "same": ({"controller/return": -3.0}, {"controller/return": -7.5}),
        "other arguments": ({}, {"controller/eval/return": -7.5}),
        "removed": ({"controller/return": -7.5}, {}),
    }
    drawn = []
    for name, (first, last) in baselines.items():
        run = make_run(tmp_path / name, {"n0": [rows[0] | first, rows[1] | last]})
        drawn += ["controller (-7.5)" in plot_runs([run], out=None, metric=metric) for metric in (None, "eval/return")]
    assert drawn == [True, True, False, True, False, False]
    lines: Any = chart_lines(read_runs([tmp_path / "same"]), over_time=False)["lines"]
    assert [set(line["return"]) for line in lines if line["node"] == "controller"] == [{-7.5}]


def test_a_metric_instead_of_the_return(tmp_path: Path) -> None:
    rows = [
        {**row, "env/is_success": index / 10, "env/energy": 2.0, "phase_/": "text"}
        for index, row in enumerate(rows_of([100] * 6))
    ]
    run = make_run(tmp_path / "run", {"n0": rows, "n1": rows_of([100] * 6)})
    text = plot_runs([run], out=tmp_path / "success.svg", metric="env/is_success")
    assert "env/is_success" in text
    assert text.splitlines()[2].split()[-2] == "0.5"
    assert "<!-- 0.5 -->" in (tmp_path / "success.svg").read_text(), "the axis has the metric's values"
    with (tmp_path / "success.csv").open(newline="") as file:
        points = list(csv.DictReader(file))
    assert [(point["env/is_success"], point["env/energy"]) for point in (points[5], points[6])] == [
        ("0.5", "2"),
        ("", ""),
    ]
    assert plot_runs([tmp_path / "success.csv"], out=None, metric="env/energy").splitlines()[2].split()[-2] == "2"
    for metric, advice in (
        ("is_success", "mean env/is_success?"),
        ("speed", "have env/is_success, env/energy, charts/episodic_return"),
    ):
        with pytest.raises(ConfigError, match=rf"--metric {metric}: .*{re.escape(advice)}"):
            plot_runs([run], out=None, metric=metric)


def test_a_long_run_keeps_every_evaluation(tmp_path: Path) -> None:
    rows = rows_of([100] * 3000)
    rows += [dict(rows[-1]), dict(rows[-1])]  # two evaluations end after training
    evaluations = {}
    for index in (7, 1001, 1002, 2999, 3000, 3001):
        evaluations[1_000_003 + index] = float(index % 5)
        rows[index] |= {"eval/return": index % 5, "eval/cluster_env_steps": 1_000_003 + index}
    run = make_run(tmp_path / "run", {"n0": rows})
    (tmp_path / "points.csv").write_text(csv_text(read_runs([run])))
    for source in (run, tmp_path / "points.csv"):
        (node,) = read_runs([source])[0].curves
        steps, returns = mean_curve([(node.positions("env_steps", "eval/return"), node.metric("eval/return"))])
        assert dict(zip(steps, returns, strict=True)) == evaluations


@pytest.mark.slow
def test_points_stand_for_their_runs_in_a_later_plot(run: Path, tmp_path: Path) -> None:
    rows = rows_of([100] * 6)
    drained = make_run(tmp_path / "alone", {"n0": [*rows, {**rows[-1], "time_s": 90.0, "phase": "finished"}]})
    text = plot_runs([run, drained], out=tmp_path / "first.png", labels=["two", "one"])
    read = read_runs([tmp_path / "first.csv"])
    assert [one.label for one in read] == ["two", "one"]
    assert csv_text(read) == (tmp_path / "first.csv").read_text()
    assert plot_runs([tmp_path / "first.csv"], out=None) in text
    plot_runs([tmp_path / "first.csv", run], out=tmp_path / "second.png", labels=["a", "b", "c"])
    assert [one.label for one in read_runs([tmp_path / "second.csv"])] == ["a", "b", "c"]
    assert title(read) == ""
    assert title([*read, *read_runs([run])]) == title(read_runs([run]))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b\n1,2\n", "it lacks one of label"),
        ("", "it lacks one of label"),
        (HEADER, "no points"),
        (HEADER + "l,r,n0,1.0,x,5,,,1.0\n", "can't be read .*'x'"),
        (HEADER + "l,r,n0" + ",1" * 9 + "\n", "can't be read"),
        ("\xff", "can't be read"),
    ],
)
def test_points_that_zpala_did_not_write(text: str, message: str, tmp_path: Path) -> None:
    path = tmp_path / "points.csv"
    path.write_bytes(text.encode("latin-1"))
    with pytest.raises(RunDirectoryError, match=message) as raised:
        read_runs([path])
    assert str(path) in str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".png", ".svg", ".pdf"])
def test_the_same_run_gives_the_same_bytes(run: Path, tmp_path: Path, suffix: str) -> None:
    written = []
    for name in ("a", "b"):
        plot_runs([run], out=tmp_path / f"{name}{suffix}", sps=True)
        written.append([(tmp_path / f"{name}{each}").read_bytes() for each in (suffix, ".csv")])
    assert written[0] == written[1]


def test_the_speed_in_the_table_leaves_out_the_time_after_the_last_update(tmp_path: Path) -> None:
    rows = rows_of([1000] * 100 + [900] * 200)
    rows += [{**rows[-1], "time_s": 3300.0}, {**rows[-1], "time_s": 3600.0, "phase": "finished"}]
    text = plot_runs([make_run(tmp_path / "run", {"n0": rows})], out=None, labels=["control"])
    assert text.splitlines()[-1].split() == ["control", "n0", "2,800,000", "60.0", "-19.5", "100", "933"]


def test_names_are_shown_as_they_were_written(tmp_path: Path) -> None:
    labels = ["_baseline", "cost $5 to $6", r"$\frac{a$", "[/b] {lr} [red] :smile:", "größer"]
    metric = "env/$a_b^$"
    nodes = {"n0": [row | {metric: 1.0} for row in rows_of([100] * 3)]}
    runs = [make_run(tmp_path / str(index), nodes, algorithm__num_steps=index + 1) for index in range(len(labels))]
    text = plot_runs(runs, out=tmp_path / "a.svg", labels=labels, metric=metric)
    svg = (tmp_path / "a.svg").read_text(encoding="utf-8")
    for label in labels:
        assert label in text
        assert f"<!-- {label} -->" in svg
    assert "Oblique" not in svg, "formulas have this font"
    assert [run.label for run in read_runs([tmp_path / "a.csv"])] == labels


def test_a_title_says_what_the_runs_share(tmp_path: Path) -> None:
    runs = [
        make_run(tmp_path / str(seed), {"n0": rows_of([1] * 3)}, run__seed=seed, algorithm__num_steps=5)
        for seed in (1, 2)
    ]
    assert title(read_runs(runs[:1])) == "CartPole-v1, A2C, 5 steps per update, seed 1"
    assert title(read_runs(runs)) == "CartPole-v1, A2C, 5 steps per update"


def test_runs_with_the_same_name_get_different_labels(tmp_path: Path) -> None:
    runs = [make_run(tmp_path / folder / "run", {"n0": rows_of([1] * 3)}) for folder in ("a", "b")]
    assert [run.name for run in read_runs(runs)] == [str(run) for run in runs]


def test_steps_that_a_resumed_node_made_again_are_drawn_once(tmp_path: Path) -> None:
    rows = rows_of([100] * 8)
    killed_after_6_resumed_from_3 = [*rows[:6], *rows[3:]]
    (found,) = read_runs([make_run(tmp_path / "run", {"n0": killed_after_6_resumed_from_3})])
    assert found.curves[0].metric("env_steps").tolist() == [row["env_steps"] for row in rows]


def test_a_resume_that_drops_an_unfinished_batch_draws_no_dip(tmp_path):
    logged = [(1, 2000, 20), (2, 4600, 30), (3, 4096, 26), (4, 7000, 35)]  # The third row follows the resume.
    rows = [
        {"time_s": time_s, "cluster_time_s": time_s, "env_steps": steps // 2, "cluster_env_steps": steps}
        | {"charts/episodic_return": return_, "charts/cluster_return": return_}
        for time_s, steps, return_ in logged
    ]
    runs = read_runs([make_run(tmp_path, {"n0": rows})])
    for over_time in (False, True):
        lines: Any = chart_lines(runs, over_time=over_time)["lines"]
        assert all(line["return"] == sorted(line["return"]) for line in lines)


def test_names_are_no_formulas_in_a_spreadsheet(tmp_path):
    names = ["=baseline", "+noise", "-bias", "@home", " =1", "'=quoted", "'plain"]
    runs = [make_run(tmp_path / name, {"n0": rows_of([100])}, run__seed=seed) for seed, name in enumerate(names)]
    text = csv_text(read_runs(runs))
    cells = [line["run"] for line in csv.DictReader(text.splitlines())]
    assert cells == [*(f"'{name}" for name in names[:-1]), "'plain"]
    (tmp_path / "points.csv").write_text(text)
    assert [run.name for run in read_runs([tmp_path / "points.csv"])] == names


def test_a_node_without_a_step_is_left_out(run: Path) -> None:
    (run / "nodes" / "n2").mkdir()
    with (run / "nodes/n1/metrics.jsonl").open("a") as file:
        file.write('{"time_s": 60.0, "env_st')  # cut by a crash
    assert [curve.node for curve in read_runs([run])[0].curves] == ["n0", "n1"]


def test_what_cannot_be_drawn(run: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"2 label\(s\) for 1 line\(s\): 2 nodes"):
        plot_runs([run], out=None, labels=["a", "b"])
    with pytest.raises(ConfigError, match=r"\.png"):
        plot_runs([run], out=tmp_path / "curves.jpg")
    with pytest.raises(RunDirectoryError, match="is not a run directory"):
        plot_runs([tmp_path / "absent"], out=None)
    with pytest.raises(RunDirectoryError, match="has logged a step"):
        plot_runs([make_run(tmp_path / "young", {"n0": []})], out=None)
    assert not (tmp_path / "curves.jpg").exists()


def test_without_matplotlib_the_table_still_comes(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert "n0" in plot_runs([run], out=None)
    with pytest.raises(ConfigError, match=r"\[plot\]"):
        plot_runs([run], out=tmp_path / "curves.png")
    assert not list(tmp_path.glob("curves.*"))


@pytest.mark.slow
def test_the_command(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    other = make_run(tmp_path / "ppo", {"n0": rows_of([100] * 6)}, algorithm__name="ppo")
    options = ["--label", "first", "--label", "second", "--over", "minutes", "--sps"]
    arguments = ["plot", str(run), str(other), "--out", str(tmp_path / "c.svg"), *options]
    monkeypatch.setattr(sys, "argv", ["zpala", *arguments])
    with pytest.raises(SystemExit) as ended:
        cli.main()
    assert not ended.value.code
    assert (tmp_path / "c.csv").read_text().count("second") == 6
    assert "first" in capsys.readouterr().out


def test_the_points_replace_no_csv_file_of_the_user(run: Path, tmp_path: Path) -> None:
    mine = tmp_path / "results.csv"
    mine.write_text("day,cost\n1,2\n")
    with pytest.raises(RunDirectoryError, match=r"results\.csv"):
        plot_runs([run], out=tmp_path / "results.png")
    assert mine.read_text() == "day,cost\n1,2\n"
