"""The classes of errors, and the descriptions of exit statuses."""

import pickle
import signal

import pytest

import zpala
from zpala.errors import ExitCode, describe_status


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (zpala.Error("what to do"), 1),
        (zpala.Error("what to do", ExitCode.NUMERICAL), 5),
        (zpala.ConfigError("what to do"), 2),
        (zpala.UnsupportedEnvironment("what to do"), 2),
        (zpala.RunDirectoryError("what to do"), 2),
        (zpala.NetworkError("what to do"), 3),
        (zpala.SecurityError("what to do"), 3),
        (zpala.EnvironmentFailed("what to do"), 7),
    ],
)
def test_an_error_reaches_another_process_with_its_exit_status(error: zpala.Error, exit_code: int) -> None:
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301  # it is our own
    assert type(copy) is type(error)
    assert str(copy) == "what to do"
    assert copy.exit_code == exit_code


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (ExitCode.ENVIRONMENT, "an environment failed or timed out"),
        (128 + signal.SIGTERM, "killed by signal 15 (SIGTERM)"),
        (ExitCode.STOPPED, "stopped by zpala stop, SIGTERM or SIGUSR1"),
        (128 + signal.SIGKILL, "memory has run out"),
        (128 + signal.SIGSEGV, "(SIGSEGV): native code"),
        (128 + signal.SIGUSR1, "(SIGUSR1)"),
        (77, "unknown status"),
        (255, "unknown status"),
    ],
)
def test_every_status_has_a_description(status: int, words: str) -> None:
    assert words in describe_status(status)
