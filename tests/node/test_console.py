"""Output of a node: text for the user, and log.txt."""

import logging
import re
import sys
from pathlib import Path

import pytest

from tests.runs.test_metrics_log import ROW
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import Absence, AbsenceCause, EndReason
from zpala.node.reporting.console import Console, format_line
from zpala.node.signals_and_exit import log_error
from zpala.system.global_state import preserve_global_state
from zpala.system.logging_setup import DETAIL

LOG = logging.getLogger("zpala.somewhere")


def test_text_for_people(capsys: pytest.CaptureFixture[str]) -> None:
    with Console() as console:
        LOG.warning("careful")
        LOG.debug("not shown")
        console.row({"env_steps": 3, "gossip/averaged": 2, "gossip/live": 3})
        console.summary("n0", EndReason.TARGET, Path("somewhere"))
        console.summary("n1", EndReason.SIGNAL, Path("runs/a b/nodes/n1/checkpoints/final"), 75)
        console.how_to_resume(Path("runs/a b"), has_rendezvous=False)
    output = capsys.readouterr()
    assert "averaged with 2/3 peers" in output.out
    assert "[n0] ended (target), checkpoint somewhere\n" in output.out
    assert output.out.count("exit status 75 is no error") == 1
    assert "add --run-dir 'runs/a b' --resume auto" in output.out
    assert re.fullmatch(r"\d\d:\d\d:\d\d careful\n", output.err)


def test_the_line_for_people() -> None:
    line = "[n0]  env_steps 120,000 (cluster 480,000)  SPS 1,234  training return 431.2  averaged with 3/3 peers"
    assert format_line(ROW) == line
    assert format_line({"env_steps": 5, "phase": "waiting"}) == "env_steps 5  SPS -  training return -"
    alone = {"gossip/averaged": 0, "gossip/live": 0}
    assert "peer" not in format_line(alone)
    assert format_line({**alone, "gossip/exchanges": 3}).endswith("averaged with no peer")
    assert "peer" not in format_line({**alone, "gossip/live": 1}), "it copies its model"


def test_details_go_only_to_the_file_until_the_first_progress(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    with Console() as console:
        console.log_to(tmp_path / "log.txt")
        LOG.info("early", extra=DETAIL)
        LOG.info("plan")
        console.row({"env_steps": 3})
        LOG.info("late", extra=DETAIL)
    assert [line.split()[-1] for line in capsys.readouterr().err.splitlines()] == ["plan", "late"]
    assert [line.split()[-1] for line in (tmp_path / "log.txt").read_text().splitlines()] == ["early", "plan", "late"]


def test_a_missed_target_names_the_evaluation_and_a_larger_budget(capsys: pytest.CaptureFixture[str]) -> None:
    config = load_config(None, {"run.total_env_steps": 500, "run.eval_every": 100})
    with Console() as console:
        console.next_commands(config, Path("a b"), ExitCode.TARGET_MISSED, has_best=True)
    evaluation, extension = capsys.readouterr().out.splitlines()
    assert evaluation.endswith("zpala eval 'a b/best'")
    assert extension == "to continue, add --run-dir 'a b' --resume auto --total-env-steps 1000"


def test_an_unchanged_line_is_not_repeated(capsys: pytest.CaptureFixture[str]) -> None:
    with Console() as console:
        for env_steps, speed in ((3, 1.0), (3, 0.5), (4, 0.3)):
            console.row({"env_steps": env_steps, "charts/SPS": speed})
    assert re.findall(r"env_steps (\d)", capsys.readouterr().out) == ["3", "4"]


def test_the_last_lines_give_the_cause_of_each_absent_peer(capsys: pytest.CaptureFixture[str]) -> None:
    absences = (
        Absence(1, AbsenceCause.REFUSED, "n1 is refused"),
        Absence(2, AbsenceCause.SILENT, "n2 is silent"),
    )
    with Console() as console:
        console.absent_peers("n0", ClusterView(absences=absences))
    assert capsys.readouterr().out == "[n0] n1 is refused\n[n0] n2 is silent\n"


def test_the_log_file_has_time_level_thread_and_the_traceback(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Console() as console:
        LOG.info("before")
        console.log_to(tmp_path / "log.txt")
        LOG.error("it failed", exc_info=ValueError("broken"))
    LOG.warning("after")
    text = (tmp_path / "log.txt").read_text()
    assert re.fullmatch(
        r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z ERROR \[MainThread\] it failed\nValueError: broken\n", text
    )
    assert "ValueError: broken" in capsys.readouterr().err


def silence_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    """Does the worst that ``logging.config.dictConfig`` and ``logging.disable`` can do to zpala, for one test."""
    monkeypatch.setattr(logging.root, "level", logging.WARNING)
    monkeypatch.setattr(logging.root.manager, "disable", logging.CRITICAL)
    for name in ("zpala", LOG.name, log_error.__module__):
        logger = logging.getLogger(name)
        monkeypatch.setattr(logger, "disabled", True)
        logger.setLevel(logging.CRITICAL + 1)
        for handler in list(logger.handlers):
            handler.close()
            logger.removeHandler(handler)


def test_a_constructor_that_silences_logging_does_not_silence_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Console() as console:
        console.log_to(tmp_path / "log.txt")
        LOG.info("before")
        with preserve_global_state():
            silence_logging(monkeypatch)
        LOG.info("after")
        assert not logging.getLogger("simulator").isEnabledFor(logging.ERROR)
    assert [line.split()[-1] for line in (tmp_path / "log.txt").read_text().splitlines()] == ["before", "after"]


def test_an_error_is_shown_although_a_step_has_silenced_logging(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with Console() as console:
        console.log_to(tmp_path / "log.txt")
        silence_logging(monkeypatch)
        log_error(ValueError("the reason"))
    assert "the reason" in capsys.readouterr().err
    assert "the reason" in (tmp_path / "log.txt").read_text()


def test_as_a_library_zpala_obeys_the_settings_of_logging(monkeypatch: pytest.MonkeyPatch) -> None:
    logger = logging.getLogger("zpala")
    before = (list(logger.handlers), logger.propagate)
    with Console():
        assert len(logger.handlers) == len(before[0]) + 1
    assert (list(logger.handlers), logger.propagate) == before
    with preserve_global_state():
        monkeypatch.setattr(LOG, "disabled", True)
    assert LOG.disabled


@pytest.mark.parametrize("followed", [False, True])
@pytest.mark.parametrize("path", ["/dev/full", "/no/such/folder/log.txt"])
def test_a_log_file_that_cannot_be_written_loses_no_line(
    capsys: pytest.CaptureFixture[str], path: str, followed: bool
) -> None:
    with Console(followed=followed) as console:
        console.log_to(Path(path))
        LOG.error("first")
        LOG.error("second")
    assert [line.split()[-1] for line in capsys.readouterr().err.splitlines()] == ["first", "second"]


def test_the_log_continues_on_a_new_line_when_the_disk_has_space_again(tmp_path: Path) -> None:
    path = tmp_path / "log.txt"
    path.symlink_to("/dev/full")
    with Console() as console:
        console.log_to(path)
        LOG.error("lost")
        path.unlink()
        path.write_text("cut of")
        LOG.error("kept")
    assert [line.split()[-1] for line in path.read_text().splitlines()] == ["of", "kept"]


def test_a_reader_that_has_gone_ends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    class Gone:
        def write(self, text: str) -> int:
            raise BrokenPipeError

        def flush(self) -> None: ...

    monkeypatch.setattr(sys, "stdout", Gone())
    with Console() as console:
        console.row({"env_steps": 3})
