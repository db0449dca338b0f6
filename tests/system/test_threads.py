"""A worker reports its start, stops on request, and passes its first exception on."""

import threading
import time

import pytest

from tests.waiting import LIMIT_S
from zpala.errors import ConfigError, Error, ExitCode
from zpala.system.threads import BackgroundThread, ThreadErrorCollector


def idle(worker: BackgroundThread) -> None:
    worker.ready()
    worker.stopping.wait(LIMIT_S)


def test_start_returns_only_after_the_body_is_ready(supervisor: ThreadErrorCollector) -> None:
    log: list[str] = []

    def body(worker: BackgroundThread) -> None:
        time.sleep(0.05)
        log.append("ready")
        idle(worker)

    worker = BackgroundThread("slow", body, supervisor)
    worker.start()
    log.append("started")
    worker.join()
    assert log == ["ready", "started"]
    assert not supervisor.failures


def test_an_exception_before_ready_is_raised_by_start_and_not_reported(supervisor: ThreadErrorCollector) -> None:
    def body(worker: BackgroundThread) -> None:
        raise OSError("no such device")

    with pytest.raises(Error, match="proxy: OSError: no such device"):
        BackgroundThread("proxy", body, supervisor).start()
    assert not supervisor.failures


def test_a_thread_that_is_not_ready_in_time_is_stopped(supervisor: ThreadErrorCollector) -> None:
    stopped = threading.Event()

    def body(worker: BackgroundThread) -> None:
        worker.stopping.wait(LIMIT_S)
        stopped.set()

    with pytest.raises(Error, match=r"late: not ready within 0\.05 s"):
        BackgroundThread("late", body, supervisor).start(0.05)
    assert stopped.wait(LIMIT_S)


def test_the_first_of_several_exceptions_is_kept(supervisor: ThreadErrorCollector) -> None:
    supervisor.report(Error("actor 2"))
    supervisor.report(Error("actor 1"))
    with pytest.raises(Error, match="actor 2"):
        supervisor.raise_if_failed()


@pytest.mark.parametrize(
    ("raised", "exit_code"), [(RuntimeError("broken"), ExitCode.UNEXPECTED), (ConfigError("broken"), ExitCode.USAGE)]
)
def test_a_failure_has_the_exit_status_of_its_exception(
    supervisor: ThreadErrorCollector, raised: Exception, exit_code: ExitCode
) -> None:
    def body(worker: BackgroundThread) -> None:
        worker.ready()
        raise raised

    worker = BackgroundThread("proxy", body, supervisor)
    worker.start()
    worker.join()
    with pytest.raises(Error, match=r"proxy: .*broken") as caught:
        supervisor.raise_if_failed()
    assert caught.value.exit_code == exit_code
    assert caught.value.__cause__ is raised


def test_a_thread_that_ends_unasked_is_a_failure(supervisor: ThreadErrorCollector) -> None:
    worker = BackgroundThread("quitter", BackgroundThread.ready, supervisor)
    worker.start()
    worker.join()
    with pytest.raises(Error, match=r"quitter: .*ended unexpectedly"):
        supervisor.raise_if_failed()


def test_a_thread_that_does_not_stop_is_left_behind(supervisor: ThreadErrorCollector) -> None:
    release = threading.Event()

    def deaf(worker: BackgroundThread) -> None:
        worker.ready()
        release.wait(LIMIT_S)

    worker = BackgroundThread("deaf", deaf, supervisor)
    worker.start()
    with pytest.raises(Error, match=r"deaf: did not stop within 0\.05 s"):
        worker.join(0.05)
    release.set()
    worker.join()
