"""Signals and exit statuses of the node's main thread."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from tests.waiting import LIMIT_S
from zpala.errors import ConfigError, EnvironmentFailed, Error, ExitCode
from zpala.node.signals_and_exit import ShutdownHandler, exit_code_of, log_error


def test_the_first_signal_sets_the_flag_and_its_echo_changes_nothing() -> None:
    with ShutdownHandler() as shutdown:
        os.kill(os.getpid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)  # at once: an echo
        assert shutdown.signal == signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) is not None


def test_a_closed_terminal_is_a_reason_to_end_unless_nohup_ignores_it() -> None:
    with ShutdownHandler() as shutdown:
        os.kill(os.getpid(), signal.SIGHUP)
        assert shutdown.signal == signal.SIGHUP
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with ShutdownHandler() as shutdown:
            os.kill(os.getpid(), signal.SIGHUP)
            assert shutdown.signal is None
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.slow
def test_a_second_signal_ends_the_process_at_once() -> None:
    program = textwrap.dedent("""
        import time
        from zpala.system.signals import SAME_SIGNAL_S
        from zpala.node.signals_and_exit import ShutdownHandler
        with ShutdownHandler() as shutdown:
            print("ready", flush=True)
            while shutdown.signal is None:
                time.sleep(0.01)
            until = time.monotonic() + SAME_SIGNAL_S
            while time.monotonic() <= until:
                pass
            print("again", flush=True)
            while True:
                time.sleep(0.01)
    """)
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "ready\n"
            process.send_signal(signal.SIGINT)
            assert process.stdout.readline() == "again\n"
            process.send_signal(signal.SIGINT)
            assert process.wait(LIMIT_S) == ExitCode.INTERRUPTED
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (Error("x", ExitCode.NUMERICAL), ExitCode.NUMERICAL),
        (KeyError("x"), ExitCode.UNEXPECTED),
    ],
)
def test_exit_statuses(error: BaseException, status: ExitCode) -> None:
    assert exit_code_of(error) == status


def _caused(error: Error, cause: BaseException) -> Error:
    error.__cause__ = cause
    return error


BUG = KeyError("in the user's code")


@pytest.mark.parametrize(
    ("error", "traceback_of"),
    [
        (Error("the loss is not finite"), None),
        (_caused(ConfigError("environment.id"), BUG), None),
        (_caused(Error("callback"), BUG), BUG),
        (_caused(EnvironmentFailed("actor 0"), _caused(EnvironmentFailed("environment 3"), BUG)), BUG),
        (_caused(EnvironmentFailed("actor 0"), EnvironmentFailed("the reward is nan")), None),
        (BUG, BUG),
    ],
)
def test_only_errors_in_code_are_logged_with_a_traceback(
    error: Exception, traceback_of: Exception | None, caplog: pytest.LogCaptureFixture
) -> None:
    log_error(error)
    (record,) = caplog.records
    assert str(error) in record.getMessage()
    assert (record.exc_info[1] if record.exc_info else None) is traceback_of
