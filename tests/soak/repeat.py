"""Finds flaky tests by repeating those of ``make test`` that use real threads, sockets or processes.

A first session of pytest runs all tests once, and records which of them use such a resource. Then each round is a new
session with only those tests. Half of the rounds run beside two busy loops. The exit status is 1 if a test has failed.
"""

import argparse
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing.process import BaseProcess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from xml.etree import ElementTree

import pytest
import zmq

BUSY_LOOPS = 2
SESSION_LIMIT_S = 7200.0
OPTIONS = ("-q", "-m", "not slow", "-p", "no:cacheprovider")
AUDIT_EVENTS = frozenset({"os.fork", "os.forkpty", "os.posix_spawn", "os.system", "socket.__new__", "subprocess.Popen"})
# These calls raise no audit event that all versions of Python have.
UNAUDITED_CALLS = ((threading.Thread, "start"), (BaseProcess, "start"), (zmq.Socket, "__init__"))


class ConcurrencyDetector:
    """A pytest plugin that lists the tests which start a thread or a process, or open a socket, also in a fixture."""

    def __init__(self) -> None:
        self.tests: list[str] = []
        self._uses = 0
        self._fixtures: set[str] = set()
        sys.addaudithook(self._audit)
        for owner, name in UNAUDITED_CALLS:
            self._count_calls(owner, name)

    def _audit(self, event: str, arguments: tuple[object, ...]) -> None:
        if event in AUDIT_EVENTS:
            self._uses += 1

    def _count_calls(self, owner: type, name: str) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            self._uses += 1
            return method(*arguments, **options)

        setattr(owner, name, counted)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
        """Remembers the shared fixtures that use a resource, because only their first test sets them up."""
        before = self._uses
        result = yield
        if fixturedef.scope == "session":
            self._uses = before  # pyzmq's garbage collector is a thread that all tests have.
        elif fixturedef.scope != "function" and self._uses > before:
            self._fixtures.add(fixturedef.argname)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Generator[None, Any, Any]:
        before = self._uses
        result = yield
        if self._uses > before or self._fixtures.intersection(item.fixturenames):
            self.tests.append(item.nodeid)
        return result


@contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Keeps ``count`` processes busy. They also end if this process is killed."""
    program = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"
    with ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", program]))
            stack.callback(process.kill)
        yield


def run_round(test_list: Path, name: str) -> list[str]:
    """Runs the listed tests in a new session, and returns the names of those that have failed."""
    log = test_list.with_name(f"{name}.log")
    report = log.with_suffix(".xml")
    report.unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", *OPTIONS, f"--junit-xml={report}", f"@{test_list}"]
    # Simultaneous sessions that share pytest's temporary folder race when they clean it up.
    with log.open("w") as output, TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        command.append(f"--basetemp={folder}")
        session = subprocess.run(command, stdout=output, stderr=output, check=False, timeout=SESSION_LIMIT_S)
    last_line = log.read_text().strip().rpartition("\n")[2]
    print(f"{log}: {last_line}", flush=True)
    if session.returncode == pytest.ExitCode.OK:
        return []
    cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()  # noqa: S314 (pytest wrote it)
    failed = [case for case in cases if case.find("failure") is not None or case.find("error") is not None]
    names = [f"{case.get('classname')}::{case.get('name')}" for case in failed]
    return names or [f"pytest itself, with exit status {session.returncode}"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", help="the files or folders of the tests (default: all)")
    parser.add_argument("--rounds", type=int, default=50, help="the number of rounds (default: 50)")
    parser.add_argument("--jobs", type=int, default=2, help="the number of simultaneous rounds (default: 2)")
    parser.add_argument("--out", type=Path, default=Path("build/repeat"), help="the folder for the rounds' logs")
    arguments = parser.parse_args()

    detector = ConcurrencyDetector()
    if status := pytest.main([*OPTIONS, *arguments.paths], plugins=[detector]):
        return status
    print(f"{len(detector.tests)} tests use threads, sockets or processes.", flush=True)
    if not detector.tests:
        return 0
    arguments.out.mkdir(parents=True, exist_ok=True)
    test_list = arguments.out / "tests.txt"
    test_list.write_text("\n".join(detector.tests))

    busy_rounds = arguments.rounds // 2
    failures: Counter[str] = Counter()
    for load, loops, rounds in (("busy", BUSY_LOOPS, busy_rounds), ("idle", 0, arguments.rounds - busy_rounds)):
        with busy_loops(loops), ThreadPoolExecutor(arguments.jobs) as pool:
            sessions = [pool.submit(run_round, test_list, f"{load}-{number}") for number in range(rounds)]
            for session in sessions:
                failures.update(session.result())
    for test, count in failures.most_common():
        print(f"{test} failed in {count} of {arguments.rounds} rounds.")
    print(f"{len(failures)} of {len(detector.tests)} tests failed in at least one of {arguments.rounds} rounds.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
