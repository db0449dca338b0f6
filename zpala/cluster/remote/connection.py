"""The connection to the helper of one node: through the system's ssh, or directly on this machine.

The user's ssh configuration decides the user name, keys, jump hosts and known hosts. ssh has no
terminal, so it can't ask a question, and Ctrl-C doesn't reach it.
"""

from __future__ import annotations

import os
import random
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from zpala.cluster.remote import messages
from zpala.errors import ConfigError, Error, NetworkError, SecurityError
from zpala.gossip.hosts import Host, HostList
from zpala.network.binding import Machine
from zpala.version import __version__

LOGIN_S = 15.0  # timeout of the ssh login
IMPORT_S = 120.0  # timeout of the helper's start after the login; a network drive is slow
ANSWER_S = 60.0  # timeout for the next bytes of an answer; ssh notices a dead link sooner
CLOSE_S = 5.0
EXIT_S = 1.0  # time that ssh has to exit after the helper has failed to start
SHOWN_CHARACTERS = 2_000  # Only this many characters of another machine's text are shown.

_HELPER = ("-P", "-m", "zpala.cluster.remote.helper")
_SSH_OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ControlMaster=no",  # the end of this connection must not end those of the user
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
)
_SSH_FAILED = 255
_NO_PYTHON = 127
_LOGGED_IN = "zpala-logged-in"
# The login shell may be csh or fish, so it only starts sh. The arguments are the Pythons to try.
_TRY_PYTHON = f'command -v "$python" >/dev/null && exec "$python" {shlex.join(_HELPER)}'
_SCRIPT = f"echo {_LOGGED_IN}; for python; do {_TRY_PYTHON}; done; exit {_NO_PYTHON}"
_BUSY = "kex_exchange_identification"  # sshd drops connections while more than ten log in

T = TypeVar("T")


class Unreachable(NetworkError):
    """A machine doesn't answer, or the connection to it has ended. It may come back."""


class Connection:
    """An ssh connection for remote calls to ``Helper``, a process on the machine of one node.

    If ``host`` is this machine, the process is started without ssh. Any thread may call ``close``.

    Args:
        python: The interpreter on the other machine. None tries the path of this one, then python3.
    """

    def __init__(self, host: Host, python: str | None) -> None:
        self._host = host
        self._python = python
        self._is_local = bool(Machine().own_addresses(HostList((host,)))[host])
        self._closed = threading.Event()
        self._sending = threading.Lock()
        self._socket: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def open(self) -> None:
        """Logs in to the machine, starts zpala's helper process there, and checks its version.

        A background thread then keeps the connection alive with pings.

        Raises:
            Unreachable: The machine doesn't answer.
            SecurityError: ssh doesn't accept the machine, or the machine doesn't accept the user.
            ConfigError: ssh, Python or this version of zpala is missing.
        """
        stream, version = self._log_in()
        if version != __version__:
            advice = self._zpala_advice(self._python or "python3")
            raise ConfigError(f"it has zpala {version}, and this is {__version__}. {advice}")
        stream.settimeout(ANSWER_S)
        threading.Thread(target=self._ping, args=(stream,), daemon=True).start()

    def call(self, result: type[T], method: str, **arguments: object) -> T:
        """Calls ``Helper.<method>`` on the machine, and returns its result as the type ``result``.

        Raises:
            Unreachable: The connection has ended, or the answer is invalid. Close this object.
            ConfigError: The method has failed.
        """
        stream: Any = self._socket
        try:
            with self._sending:
                stream.sendall(messages.encode([method, arguments]))
            reply = messages.Reply.model_validate(messages.receive(stream.recv))
            if reply.error is None:
                return TypeAdapter(result).validate_python(reply.result)
        except (OSError, EOFError):
            raise Unreachable("the connection has ended.") from None
        except ValueError:
            raise Unreachable(f"it has sent an invalid answer to the request {method!r}.") from None
        raise ConfigError(printable(reply.error))

    def close(self) -> None:
        """Closes the connection, and waits briefly for the remote helper process to exit."""
        self._closed.set()
        if self._socket is not None and self._process is not None:
            _end(self._socket, self._process, CLOSE_S)

    def install_command(self, python: str, requirement: str) -> str:
        """Returns a shell command for the user, which installs ``requirement`` on the machine.

        ``python`` is the path of the interpreter there.
        """
        command = f"{_quoted(python)} -m pip install {shlex.quote(requirement)}"
        return command if self._is_local else shlex.join(["ssh", self._host.address, command])

    def _log_in(self) -> tuple[socket.socket, str]:
        """Starts zpala's helper process over ssh, and returns a socket to it and its zpala version.

        It retries while sshd is too busy to accept the login. Other failures raise an ``Error``.
        """
        deadline = time.monotonic() + (IMPORT_S if self._is_local else LOGIN_S)
        while True:
            with tempfile.TemporaryFile() as errors:
                stream, process = self._start(errors.fileno())
                try:
                    return stream, _read_version(stream, deadline)
                except (OSError, EOFError) as error:
                    timed_out = isinstance(error, TimeoutError)
                _end(stream, process, EXIT_S)
                errors.seek(0)
                output = printable(errors.read(messages.CHUNK_BYTES).decode(errors="replace"))
            if _BUSY not in output or time.monotonic() > deadline - CLOSE_S:
                raise self._start_error(None if timed_out else process.returncode, output)
            if self._closed.wait(random.uniform(0.5, 2.0)):
                raise Unreachable("the connection was closed.")

    def _command(self) -> list[str]:
        """Returns the command that starts the helper process: through ssh, or directly if local."""
        if self._is_local:
            return [sys.executable, *_HELPER]
        options = [word for option in _SSH_OPTIONS for word in ("-o", option)]
        remote = " ".join(["sh -c", shlex.quote(_SCRIPT), "zpala", *_pythons(self._python)])
        return ["ssh", "-T", "-x", *options, "--", self._host.address, remote]

    def _start(self, errors: int) -> tuple[socket.socket, subprocess.Popen[bytes]]:
        """Spawns ssh (or a local helper), and returns a socket to its stdio, and the process.

        ``errors`` is the file descriptor for its stderr. A socket is used because, unlike a pipe,
        it has timeouts, and another thread can interrupt a wait for it.
        """
        stream, other_end = socket.socketpair()
        self._socket = stream
        with other_end:
            try:
                self._process = subprocess.Popen(
                    self._command(),
                    stdin=other_end.fileno(),
                    stdout=other_end.fileno(),
                    stderr=errors,
                    env={**os.environ, "SSH_ASKPASS_REQUIRE": "never"},
                    start_new_session=True,
                )
            except FileNotFoundError:
                stream.close()
                raise ConfigError("there is no ssh on this machine. Install OpenSSH.") from None
        return stream, self._process

    def _ping(self, stream: socket.socket) -> None:
        """Sends a keep-alive every ``PING_S`` seconds until ``close``.

        Without it, the helper process on the other machine would exit when idle.
        """
        with suppress(OSError):
            while not self._closed.wait(messages.PING_S):
                with self._sending:
                    stream.sendall(messages.PING)

    def _start_error(self, status: int | None, output: str) -> Error:
        """Returns the error that explains why the helper process has not started on the machine.

        ``status`` is the exit status of ssh, or None after a timeout. ``output`` is its stderr.
        """
        address = self._host.address
        last_line = output.rpartition("\n")[2]
        if status == _SSH_FAILED:
            return _ssh_failure(address, output)
        if status == _NO_PYTHON:
            tried = " and no ".join(_pythons(self._python))
            return ConfigError(f"it has no {tried}. Name the Python that has zpala with --python.")
        if missing := re.match(r"(.+?): .*No module named '?zpala(\.?)", last_line):
            python, submodule = missing.groups()
            state = "another version of zpala" if submodule else "no zpala"
            return ConfigError(f"its {python} has {state}. {self._zpala_advice(python)}")
        if status is None:
            advice = f"Check that 'ssh {address} true' ends at once, without a question."
            return Unreachable(f"zpala has not started there in time. {advice}")
        return ConfigError(
            f"zpala can't start there (exit status {status}): {last_line or 'no output'}. It needs "
            f"Python 3.11 or newer. {self._zpala_advice(self._python or 'python3')}"
        )

    def _zpala_advice(self, python: str) -> str:
        """Returns advice on installing this zpala version for the remote ``python``."""
        command = self.install_command(python, "./zpala")
        return (
            f"Name another Python with --python, or clone version {__version__} of zpala into the "
            f"folder zpala there, and install it: {command}"
        )


def printable(text: str) -> str:
    """Makes ``text`` from another machine safe to print, by removing terminal control characters.

    Only its last ``SHOWN_CHARACTERS`` characters are kept.
    """
    end = text.strip()[-SHOWN_CHARACTERS:]
    return "".join(character for character in end if character.isprintable() or character == "\n")


def _ssh_failure(address: str, output: str) -> Error:
    """Returns the error, with advice, that matches the stderr ``output`` of a failed ssh login."""
    lines = [line for line in output.splitlines() if "Connection closed by UNKNOWN" not in line]
    reason = lines[-1].rstrip(".") if lines else "ssh has failed without a message"
    if "IDENTIFICATION HAS CHANGED" in output:
        return SecurityError(
            "its host key has changed, so it may be another machine. If its administrator "
            f"confirms the new key, 'ssh {address}' tells how to replace the old one."
        )
    if "Host key verification failed" in output:
        return SecurityError(f"ssh doesn't know its host key. Run 'ssh {address}' to check it.")
    if "Permission denied" in output or "Too many authentication failures" in output:
        return SecurityError(
            f"{reason}. zpala can't enter a password: run 'ssh-copy-id {address}', or ssh-add for "
            "a key with a passphrase. ~/.ssh/config sets the user name."
        )
    return Unreachable(f"{reason}. Check its line in hosts.txt, and that 'ssh {address}' works.")


def _pythons(python: str | None) -> list[str]:
    """Returns the shell-quoted paths of the Python interpreters to try on another machine.

    ``python`` is the option --python. None stands for this interpreter's path, then python3. A path
    in the home folder is also tried with ~, because that folder may differ on the other machine.
    """
    pythons = [python or sys.executable]
    home = os.path.expanduser("~")
    if Path(pythons[0]).is_relative_to(home):
        pythons.append(f"~/{Path(pythons[0]).relative_to(home)}")
    if python is None:
        pythons.append("python3")
    return [_quoted(path) for path in pythons]


def _quoted(path: str) -> str:
    """Quotes ``path`` for a shell, which still replaces a ~ at its beginning."""
    if path.startswith("~/"):
        return f"~/{shlex.quote(path.removeprefix('~/'))}"
    return shlex.quote(path)


def _read_version(stream: socket.socket, deadline: float) -> str:
    """Waits for the remote helper process to announce itself, and returns its zpala version.

    Output of login scripts is skipped. ``deadline`` is a monotonic time, and is extended once the
    login has succeeded. It raises TimeoutError after that, and EOFError if the stream ends.
    """
    pattern = re.compile(b"\n" + messages.GREETING + rb"([!-~]{1,40})\n")
    received = b""
    logged_in = False
    while (left_s := deadline - time.monotonic()) > 0:
        stream.settimeout(left_s)
        data = stream.recv(4096)
        if not data:
            raise EOFError
        received = received[-100:] + data
        if greeting := pattern.search(received):
            return greeting[1].decode()
        if not logged_in and _LOGGED_IN.encode() in received:
            logged_in = True
            deadline = time.monotonic() + IMPORT_S
    raise TimeoutError


def _end(stream: socket.socket, process: subprocess.Popen[bytes], limit_s: float) -> None:
    """Closes ``stream``, the stdin of ``process``, and waits for the process to exit.

    The process is ssh or a local helper. It is killed after ``limit_s`` seconds.
    """
    with suppress(OSError):
        stream.shutdown(socket.SHUT_WR)
    try:
        process.wait(limit_s)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with the ssh to a jump host
        process.wait(CLOSE_S)
    with suppress(OSError):
        stream.shutdown(socket.SHUT_RD)
    stream.close()
