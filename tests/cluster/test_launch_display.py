"""The display of ``zpala launch``."""

import io
import logging
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from zpala.cluster import launch_display
from zpala.cluster.launch_display import RunProgressDisplay
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.errors import ExitCode
from zpala.runs.directory import LaunchInfo, LaunchMethod, write_facts
from zpala.runs.log_file import LogLine
from zpala.runs.progress import DisplayState
from zpala.system.logging_setup import Topic


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def row(env_steps: int, averaged: int, live: int, waiting: float = 0.0, **more: object) -> dict[str, object]:
    return {
        "env_steps": env_steps,
        "charts/SPS": 10.0,
        "gossip/averaged": averaged,
        "gossip/live": live,
        "gossip/staleness_wait_fraction": waiting,
        **more,
    }


def display(output: io.StringIO, config: Config | None = None, *, verbose: bool = False) -> RunProgressDisplay:
    config = config or load_config(None, {"run.total_env_steps": 1000})
    return RunProgressDisplay(config, Path("runs/x"), ["n0", "n1", "n2"], output, verbose=verbose)


def test_the_line_has_the_sums_and_the_worst() -> None:
    with display(io.StringIO()) as shown:
        shown.take_row("n0", row(100, 2, 2, 0.01))
        shown.take_row("n1", row(50, 1, 2, 0.2))
        shown.take_row("n2", row(50, 1, 1))
        assert "return -" in shown.line()
        shown.take_row("n0", {"charts/cluster_return": 21.0, "charts/cluster_SPS": 10.0})
        shown.take_row("n1", {"charts/cluster_return": 20.0})
        line = shown.line()
        shown.nodes["n1"].state = DisplayState.FAILED
        without_n1 = shown.line()
    for part in ("env_steps 200 (20 %)", "SPS 30", "return 20.5", "1/2 peers", "0:01:20 left"):
        assert part in line
    assert "time waiting" not in line
    for part in ("env_steps 200 (20 %)", "SPS 20", "return 21.0", "1/1 peers"):
        assert part in without_n1, "a killed node only keeps its env_steps"


@pytest.mark.parametrize("fault", ["frozen", "absent", "stopped", "restarting"])
def test_a_node_that_does_not_train_adds_no_speed(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("zpala.cluster.launch_display.time", clock)
    with display(io.StringIO()) as shown:
        for name in shown.nodes:
            shown.take_row(name, row(100, 2, 2) | {"charts/cluster_SPS": 30.0})
        assert "SPS 30" in shown.line()
        clock.monotonic = lambda: 20.0 if fault == "frozen" else 1.0
        if fault == "stopped":
            shown.nodes["n2"].state = DisplayState.STOPPED
        if fault == "restarting":
            shown.nodes["n2"].phase = ""
        absent = "2" if fault == "absent" else ""
        for name in ("n0", "n1"):
            shown.take_row(name, row(100, 1, 1) | {"charts/cluster_SPS": 20.0, "gossip/absent": absent})
        assert "SPS 20" in shown.line()
        assert "0:00:35 left" in shown.line()


def test_a_node_whose_rows_are_always_late_keeps_its_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("zpala.cluster.launch_display.time", clock)
    with display(io.StringIO()) as shown:
        shown.take_row("n0", row(100, 2, 2))
        clock.monotonic = lambda: 60.0
        shown.take_row("n0", row(200, 2, 2))
        clock.monotonic = lambda: 125.0
        assert "SPS 10" in shown.line()


def test_verbose_shows_every_column_within_80_characters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "80")
    output = Terminal()
    with display(output, verbose=True) as shown:
        more = {"charts/episodic_return": 9, "gossip/exchanges": 300, "gossip/consensus_distance": 1e-5}
        shown.take_row("n0", row(1_000_000, 2, 2, 0.2) | more)
        assert "time waiting 20.0 %" in shown.line()
        shown.log("n0", LogLine(logging.INFO, "n0: n1 is there"))
        shown.summarise(0)
    text = output.getvalue()
    assert "[n0] n1 is there" in text
    assert re.search(r"n0 +1,000,000 +10 +2/2 peers +20.0 % +1.0e-05 +starting", text), text
    assert "…" not in text


def test_a_line_comes_when_every_living_node_has_sent_a_new_row() -> None:
    output = io.StringIO()
    with display(output) as shown:
        shown.nodes["n2"].state = DisplayState.FAILED
        for step, name in enumerate(["n0", "n1", "n1", "n0", "n0", "n0"]):
            shown.take_row(name, row(step, 1, 1))
    # n0 n1 | n1 n0 | n0 n0: the last one overtakes the silent n1
    assert output.getvalue().count("SPS") == 3


def test_one_node_speaks_of_no_peers_repeats_nothing_and_ends_with_one_return() -> None:
    output = io.StringIO()
    returns = {"charts/episodic_return": 12.0, "charts/cluster_return": 20.0, "charts/cluster_return_count": 7}
    with RunProgressDisplay(load_config(None, {}), Path("runs/x"), ["n0"], output) as shown:
        shown.introduce()
        for _ in range(3):
            shown.take_row("n0", row(100, 0, 0) | returns)
        shown.summarise(0)
    progress, _, end = output.getvalue().partition("finished:")
    assert not re.search("peer|topology", progress)
    assert progress.count("return") == end.count("20.0") == 1
    assert "12.0" not in output.getvalue()
    assert "\nreturn 20.0 (training return of the last 7 episodes)" in end


def test_a_resumed_node_shows_what_it_had_reached(tmp_path: Path) -> None:
    (tmp_path / "nodes/n0").mkdir(parents=True)
    rows = '{"env_steps": 5}\n{"env_steps": 700, "charts/SPS": 9.0}\n{"env_st'
    (tmp_path / "nodes/n0/metrics.jsonl").write_text(rows)
    with RunProgressDisplay(load_config(None, {}), tmp_path, ["n0", "n1"], io.StringIO()) as shown:
        assert (shown.progress().env_steps, shown.progress().sps) == (700, None)


def test_an_evaluation_after_training_is_no_new_interval() -> None:
    output = io.StringIO()
    with display(output) as shown:
        shown.nodes["n1"].state = shown.nodes["n2"].state = DisplayState.FINISHED
        last = row(100, 1, 1, time_s=2.5)
        shown.take_row("n0", last)
        shown.take_row("n0", {**last, "eval/return": 20.0, "eval/cluster_env_steps": 100})
    assert output.getvalue().count("SPS") == 1
    assert "evaluation at 100 env_steps: evaluation return 20.0" in output.getvalue()


@pytest.mark.parametrize("on_machines", [True, False])
def test_a_file_that_a_remote_node_lacks_gets_the_advice_to_ship_it(tmp_path: Path, on_machines: bool) -> None:
    if on_machines:
        write_facts(tmp_path, LaunchInfo(launcher=LaunchMethod.SSH, id=16 * "a"))
    output = io.StringIO()
    with RunProgressDisplay(load_config(None, {}), tmp_path, ["n0"], output) as shown:
        shown.note("n0", "FileNotFoundError: [Errno 2] No such file or directory: 'weather.csv'")
        shown.summarise(ExitCode.ENVIRONMENT)
    assert ("add --data FILE" in output.getvalue()) is on_machines


def test_the_same_lines_of_several_nodes_are_printed_once_with_their_names() -> None:
    output = io.StringIO()
    with display(output) as shown:
        for name in ("n0", "n1"):
            shown.log(name, LogLine(logging.INFO, "not shown"))
            shown.log(name, LogLine(logging.WARNING, f"{name}: leaving\nthe run"))
            shown.note(name, "twice")
            shown.note(name, "twice")
        shown.note("n2", "alone [not markup]")
    lines = output.getvalue().splitlines()
    assert lines == [
        "[n0, n1] leaving",
        "[n0, n1] the run",
        "[n0, n1] twice",
        "[n0, n1] twice",
        "[n2] alone [not markup]",
    ]


def test_the_plans_of_other_machines_are_shown() -> None:
    output = io.StringIO()
    with display(output) as shown:
        for name, cores in (("n0", 8), ("n1", 8), ("n2", 4)):
            shown.log(name, LogLine(logging.INFO, f"plan: 1 node on {cores} cores", Topic.PLAN))
    assert output.getvalue().splitlines() == ["[n0, n1] plan: 1 node on 8 cores", "[n2] plan: 1 node on 4 cores"]


def test_notices_that_differ_in_their_numbers_share_a_line_and_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_display, "MERGE_S", 0.0)
    output = io.StringIO()
    with display(output) as shown:
        for names in (["n0", "n1"], ["n2"]):
            for seconds, name in enumerate(names, 5):
                shown.log(name, LogLine(logging.INFO, f"waiting for a licence ({seconds} s)", Topic.WAIT))
            shown.refresh()
    assert output.getvalue() == "[n0, n1] waiting for a licence (5 s)\n"


def test_a_warning_of_the_start_is_printed_once_even_if_a_node_is_late() -> None:
    output = io.StringIO()
    with display(output) as shown:
        shown.omit(["the launcher has said this"])
        for name in ("n0", "n1"):
            shown.log(name, LogLine(logging.WARNING, "the launcher has said this"))
            shown.log(name, LogLine(logging.WARNING, "this setting has no effect"))
            shown.log(name, LogLine(logging.ERROR, "no licence"))
            shown.__exit__()
    assert output.getvalue().splitlines() == ["[n0] this setting has no effect", "[n0] no licence", "[n1] no licence"]


@pytest.mark.parametrize("value", ["\x1b[2J", None, [1], float("nan"), float("inf"), 10**400, 1e-320, -1, 0, True])
def test_the_metrics_of_a_machine_cannot_crash_the_display_or_control_the_terminal(value: object) -> None:
    names = [
        *row(0, 0, 0),
        "time_s",
        "cluster_env_steps",
        "phase",
        "eval/return",
        "eval/cluster_env_steps",
        "gossip/exchanges",
    ]
    names += [
        f"charts/{name}" for name in ("cluster_SPS", "cluster_return", "episodic_return", "cluster_crashed_share")
    ]
    output = io.StringIO()
    with display(output, verbose=True) as shown:
        for node in shown.nodes:
            shown.take_row(node, {})
        for name in names:
            for node in shown.nodes:
                shown.take_row(node, {"eval/cluster_env_steps": 5, name: value})
        shown.log("n0", LogLine(logging.ERROR, f"{value}\x9b2J\x1b]0;title\x07"))
        shown.summarise(0)
    assert all(line.isprintable() for line in output.getvalue().split("\n"))


def test_without_a_terminal_there_are_no_escape_codes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    output = io.StringIO()
    monkeypatch.setattr("zpala.cluster.launch_display.FIRST_NOTICE_S", 0.0)
    monkeypatch.setattr("zpala.cluster.launch_display.NOTICE_INTERVAL_S", float("inf"))
    with display(output) as shown:
        shown.nodes["n0"].state = DisplayState.UNREACHABLE
        shown.refresh()
        shown.refresh()
        shown.note("n0", "a note")
        shown.summarise(0)
    text = output.getvalue()
    assert "\x1b" not in text
    assert text.count("nodes: 2 starting, 1 unreachable\n") == 1
    assert "[n0] a note\n" in text
    assert "zpala eval runs/x\n" in text


def test_a_dumb_terminal_gets_lines_and_no_colour_is_obeyed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("NO_COLOR", "1")
    output = Terminal()
    with display(output) as shown:
        for name in shown.nodes:
            shown.take_row(name, row(5, 1, 1))
        shown.nodes["n1"].exit_code = 3
        shown.summarise(3)
    assert "env_steps 15 " in output.getvalue()
    assert "\x1b[3" not in output.getvalue()
    assert "failed: n1 ended with exit status 3 after" in output.getvalue()
    assert "no checkpoint yet, start again: " in output.getvalue()
    assert "zpala launch runs/x --resume -n 3\n" in output.getvalue()
    shown.nodes["n0"].state = DisplayState.FINISHED
    shown.summarise(3)
    assert output.getvalue().endswith("zpala eval runs/x\n"), "the others have finished the run"


def test_a_budget_in_time_is_shown_as_the_newest_row_has_it() -> None:
    with display(io.StringIO(), load_config(None, {"run.time": "10m"})) as shown:
        shown.take_row("n0", row(100, 2, 2, cluster_time_s=60.0, progress=1.0, time_left_s=0.0))  # before an extension
        shown.take_row("n1", row(100, 2, 2, cluster_time_s=150.0, progress=0.25, time_left_s=450.0))
        assert "(25 %)" in shown.line()
        assert "0:07:30 left" in shown.line()


def test_a_missed_target_offers_a_larger_budget() -> None:
    output = io.StringIO()
    with display(output, load_config(None, {"run.total_env_steps": 1000, "run.target_return": 475})) as shown:
        shown.take_row("n0", {"charts/cluster_SPS": 10.0})
        assert "at most 0:01:40 left" in shown.line(), "the target may end the run earlier"
        shown.summarise(ExitCode.TARGET_MISSED)
    assert "finished: budget spent, target return 475 not reached, after" in output.getvalue()
    assert "zpala launch runs/x --resume --total-env-steps 2000\n" in output.getvalue()


def test_a_terminal_gets_one_live_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.delenv("NO_COLOR", raising=False)
    output = Terminal()
    with display(output) as shown:
        shown.refresh()
        for value in (10.0, 30.0, 50.0):
            for state in shown.nodes.values():
                shown.take_row(state.name, row(100, 2, 2, **{"charts/cluster_return": value}))
        shown.refresh()
        shown.note("n0", "a note")
        shown.summarise(0)
    text = output.getvalue()
    assert "0:00:00  nodes: 3 starting" in text
    assert "30 % of 1,000 env_steps" in text
    assert "▁▅█" in text
    assert "2/2 peers" in text
    assert "a note" in text
    assert "\x1b[" in text


def test_a_low_terminal_counts_the_nodes_that_it_has_no_lines_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "8")
    output = Terminal()
    with display(output) as shown:
        shown.take_row("n0", row(100, 2, 2))
        shown.refresh()
    assert "2 more" in output.getvalue()


def test_without_gossip_no_peers_are_counted() -> None:
    output = io.StringIO()
    with display(output, load_config(None, {"gossip.enabled": False})) as shown:
        shown.introduce()
        shown.take_row("n0", row(1, 0, 0))
        assert "peers" not in shown.line()
    assert "no gossip" in output.getvalue()


def test_the_next_command_can_be_typed_as_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also after ``make demo``, which installs zpala outside the shell's PATH."""
    script = tmp_path / ".venv/bin/zpala"
    script.parent.mkdir(parents=True)
    script.write_text("")
    script.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", str(script.with_name("python")))

    def next_command() -> str:
        output = io.StringIO()
        with display(output) as shown:
            shown.summarise(0)
        return output.getvalue().splitlines()[-1]

    monkeypatch.setenv("PATH", "")
    assert next_command() == "next: .venv/bin/zpala eval runs/x"
    monkeypatch.setenv("PATH", str(script.parent))
    assert next_command() == "next: zpala eval runs/x"


def test_the_last_return_leaves_out_a_node_that_was_unlike_the_others() -> None:
    output = io.StringIO()
    with display(output) as shown:
        for name, mean in (("n0", 1e6), ("n1", 20.0), ("n2", 22.0)):
            shown.take_row(name, {"charts/cluster_return": mean, "charts/cluster_return_count": 100})
        shown.nodes["n0"].evidence = "n0 is unlike its peers"
        shown.summarise(0)
    assert "return 21.0 (training return" in output.getvalue()
