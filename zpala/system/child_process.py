"""Runs a child process that prints one JSON object per line on stdout. Every wait has a timeout, and the whole process group is stopped.

Its stderr has errors and the output of environments. The child itself uses ``begin`` and ``say``.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import selectors
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

from zpala.errors import ExitCode, describe_status
from zpala.system.pipes import KEPT_LINES, LINE_MAX, PIPE_BYTES, Lines
from zpala.system.stdio import print_result, separate_output

_PR_SET_PDEATHSIG = 1
PARENT_VARIABLE = "ZPALA_PARENT_PID"  # a process with it ends when that one does
STOP_LIMIT_S = 15.0  # after SIGTERM, then the child is killed


class ChildFailed(Exception):
    """A measured process ended, or printed nothing for too long. ``exit_code``: its own if it has one."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


class ChildHangs(ChildFailed):
    """It printed nothing for too long."""


class Child:
    """Use as a context manager: on exit the process and every process of its group end.

    Args:
        name: its name in errors.
        variables: added to this process's environment, without its ``ZPALA_*``.

    Attributes:
        limit_s: of ``events``; can be changed after each of them.
    """

    def __init__(self, name: str, command: Sequence[str], variables: dict[str, str]) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ZPALA_")}
        self._name = name
        self.limit_s = 0.0
        self._said: deque[str] = deque(maxlen=KEPT_LINES)  # last log lines and stderr, for errors
        self._process = subprocess.Popen(
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment | {PARENT_VARIABLE: str(os.getpid())} | variables,
            process_group=0,
        )

    def __enter__(self) -> Child:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            self.stop()
        finally:
            self._signal(signal.SIGKILL)
            self._process.wait(STOP_LIMIT_S)
            for stream in (self._process.stdout, self._process.stderr):
                if stream is not None:
                    with contextlib.suppress(BrokenPipeError):
                        stream.close()

    def events(self, limit_s: float) -> Iterator[dict[str, Any]]:
        """The objects that it prints, until it ends.

        Raises:
            ChildHangs: ``limit_s`` seconds passed without a line on stdout.
            ChildFailed: it ended with an exit status other than 0.
        """
        self.limit_s = limit_s
        for line in self._read():
            try:
                event = json.loads(line) if line.startswith("{") else None
            except json.JSONDecodeError:
                event = None
            if isinstance(event, dict):
                if event.get("event") == "log":
                    self._said.append(str(event.get("text", "")))
                yield event
            elif line.strip():
                self._said.append(line)
        status = self._process.wait(STOP_LIMIT_S)
        if status != 0:
            status = status if status > 0 else 128 - status
            raise self._failed(f"ended with exit status {status} ({describe_status(status)})", status)

    def stop(self) -> int:
        """Sends SIGTERM unless it has ended; returns its exit status. Drops its remaining output."""
        if self._process.poll() is None:
            self._process.terminate()
        deadline = time.monotonic() + STOP_LIMIT_S
        try:
            self.limit_s = STOP_LIMIT_S
            for _ in self._read():
                if time.monotonic() > deadline:
                    break
            return self._process.wait(max(0.0, deadline - time.monotonic()))
        except (subprocess.TimeoutExpired, ChildFailed):
            self._signal(signal.SIGKILL)
            return self._process.wait(STOP_LIMIT_S)

    def kill(self) -> None:
        """Sends SIGKILL to its process group; ``events`` ends."""
        self._signal(signal.SIGKILL)

    @property
    def last_output(self) -> list[str]:
        """Its last log lines and lines on stderr."""
        return list(self._said)

    def _read(self) -> Iterator[str]:
        """The lines of its stdout until it is closed; keeps the last lines of its stderr."""
        stdout, stderr = self._process.stdout, self._process.stderr
        if stdout is None or stderr is None or stdout.closed:
            return
        events, others = Lines(), Lines(LINE_MAX)
        with selectors.DefaultSelector() as selector:
            selector.register(stdout, selectors.EVENT_READ)
            selector.register(stderr, selectors.EVENT_READ)
            deadline = time.monotonic() + self.limit_s
            while True:
                ready = {key.fileobj for key, _ in selector.select(max(0.0, deadline - time.monotonic()))}
                if stderr in ready:
                    data = os.read(stderr.fileno(), PIPE_BYTES)
                    self._said.extend(others.take(data))
                    if not data:
                        selector.unregister(stderr)
                if stdout in ready:
                    data = os.read(stdout.fileno(), PIPE_BYTES)
                    yield from events.take(data)
                    if not data:
                        selector.unregister(stdout)
                        break
                    deadline = time.monotonic() + self.limit_s
                elif time.monotonic() > deadline:
                    raise self._failed(f"printed no result for {self.limit_s:g} s", ExitCode.UNEXPECTED, ChildHangs)
            yield from events.end()
            if selector.get_map() and selector.select(0):  # its last output
                self._said.extend(others.take(os.read(stderr.fileno(), PIPE_BYTES)))
            self._said.extend(others.end())

    def _failed(self, what: str, exit_code: int, kind: type[ChildFailed] = ChildFailed) -> ChildFailed:
        said = "\n".join(self._said)
        return kind(f"{self._name} {what}." + (f" Its last output:\n{said}" if said else ""), exit_code)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)


def begin() -> None:
    """Call this first in the child: it ends with its parent from then on, and only ``say`` writes to stdout."""
    die_with_parent(os.environ)
    separate_output()


def say(event: Mapping[str, Any]) -> None:
    """In the child: sends one object to its parent."""
    print_result(json.dumps(event))


def die_with_parent(environ: Mapping[str, str]) -> None:
    """Makes SIGTERM end this process when its parent ends, even if that is killed, if ``ZPALA_PARENT_PID`` names the parent.

    Must run in the main thread before others start. Does nothing on systems other than Linux.
    """
    parent = environ.get(PARENT_VARIABLE, "")
    if not parent.isdigit():
        return
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != int(parent):  # it ended before the kernel was asked
        os.kill(os.getpid(), signal.SIGTERM)
