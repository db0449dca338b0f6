"""The connection to the helper of one node: through the system's ssh, or directly on this machine.

The user's ssh configuration decides keys, jump hosts and known hosts. ssh has no
terminal, so it can't ask a question, and Ctrl-C doesn't reach it.
"""

import os
import random
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from zpala.cluster.remote import messages
from zpala.cluster.timeouts import CLOSE_S
from zpala.errors import ConfigError, Error, ExitCode, NetworkError, SecurityError
from zpala.gossip.hosts import LOOPBACK, Host, HostList, parse_hosts
from zpala.system.stdio import printable
from zpala.transport.dns import is_numeric, look_up_all
from zpala.transport.rank_claim import LocalMachine
from zpala.version import exact_version

LOGIN_S = 15.0  # timeout of the ssh login
IMPORT_S = 120.0  # timeout of the helper's start after the login; a network drive is slow
ANSWER_S = 60.0  # timeout of a call that copies no files; ssh notices a dead link sooner

_SSH_OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ControlMaster=no",  # closing this connection must not close the user's other connections
    "ForwardAgent=no",  # With the agent, a machine could log in elsewhere as the user.
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
)
_SSH_FAILED = 255
_SETUP_FAILED = 125
_NO_PYTHON = 127
_LOGGED_IN = "zpala-logged-in"
# The script's arguments are the set-up command and the candidate Pythons, as shell code. The first Python that has
# zpala runs the helper. If none has zpala, the first that exists is run to produce the import error.
_HELPER = 'eval "exec $python -P -m zpala.cluster.remote.helper"'
_SCRIPT = (
    f'echo {_LOGGED_IN}; setup=$1; shift; load() {{ eval "$setup"; }}; exists() {{ command -v "$1"; }}; '
    f"load </dev/null >&2 || exit {_SETUP_FAILED}; "
    f"""for python; do eval "$python -P -c 'import zpala'" 2>/dev/null </dev/null && {_HELPER}; done; """
    f'for python; do eval "exists $python" >/dev/null && {_HELPER}; done; exit {_NO_PYTHON}'
)
_NAME_PYTHON = "Name the Python that has zpala with --python, or with python=PATH in hosts.txt"
_BUSY = "kex_exchange_identification"  # sshd drops connections while more than ten logins are in progress


class Unreachable(NetworkError):
    """A machine doesn't answer, or the connection to it has ended. It may come back."""


class SshConnection:
    """An ssh connection for calls to the ``HelperRpcServer`` on the machine of one node.

    If ``host`` is this machine, the helper is started without ssh. The shell command ``setup`` runs
    before ``python``. Any thread may call ``close``.
    """

    def __init__(self, host: Host, python: str | None, setup: str | None) -> None:
        self._login = host.login
        is_own = bool(LocalMachine().own_addresses(HostList((host,)))[host])
        self._is_local = is_own and "@" not in host.login
        self._setup = setup
        named = host.python or (sys.executable if self._is_local else python)
        self._pythons = _pythons(named, has_setup=setup is not None)
        self._closed = threading.Event()
        self._sending = threading.Lock()
        self._calling = threading.Lock()
        self._socket: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def open(self) -> None:
        """Logs in to the machine, starts the helper there, and checks its version.

        Raises:
            Unreachable: The machine doesn't answer.
            SecurityError: ssh doesn't accept the machine, or the machine doesn't accept the user.
            ConfigError: ssh, Python or this version of zpala is missing.
        """
        stream, version, python = self._log_in()
        if version != exact_version():
            advice = self._zpala_advice(python)
            raise ConfigError(f"it has zpala {version}, and this is {exact_version()}. {advice}")
        threading.Thread(target=self._ping, args=(stream,), daemon=True).start()

    def call[T](self, result: type[T], method: str, extra_s: float = 0.0, **arguments: object) -> T:
        """Calls ``HelperRpcServer.<method>``, which may take ``ANSWER_S`` plus ``extra_s`` seconds.

        Raises:
            Unreachable: The connection has ended, or the answer isn't a ``result``. The caller must then close it.
            Error: The method has failed.
        """
        stream: Any = self._socket
        deadline = time.monotonic() + ANSWER_S + extra_s

        def read(size: int) -> bytes:
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            stream.settimeout(left_s)
            return bytes(stream.recv(size))

        try:
            with self._calling:
                with self._sending:
                    stream.settimeout(ANSWER_S + extra_s)
                    stream.sendall(messages.encode([method, arguments]))
                reply = messages.RpcReply.model_validate(messages.receive(read))
            if reply.error is None:
                return TypeAdapter(result).validate_python(reply.result)
        except OSError, EOFError:
            raise Unreachable("the connection has ended.") from None
        except ValueError, TypeError:
            raise Unreachable(f"it has sent an invalid answer to the request {method!r}.") from None
        exit_code = ExitCode.NETWORK if reply.is_network_error else ExitCode.USAGE
        raise ConfigError(printable(reply.error), exit_code)

    def close(self) -> None:
        self._closed.set()
        if self._socket is not None and self._process is not None:
            _end(self._socket, self._process)

    def install_command(self, python: str, requirement: str) -> str:
        """Returns a shell command with which the user can pip-install ``requirement`` into the remote ``python``."""
        command = f"{_quoted(python)} -m pip install {shlex.quote(requirement)}"
        return command if self._is_local else shlex.join(["ssh", self._login, command])

    def _log_in(self) -> tuple[socket.socket, str, str]:
        """Starts the remote helper, and returns a socket to it, its zpala version and the path of its Python."""
        deadline = time.monotonic() + (IMPORT_S if self._is_local else LOGIN_S)
        while True:
            stream, process = self._start()
            errors: deque[bytes] = deque(maxlen=100)  # bounded, because the machine is untrusted
            reader = threading.Thread(target=_follow_errors, args=(stream, process, errors), daemon=True)
            reader.start()
            try:
                return stream, *_read_greeting(stream, deadline)
            except (OSError, EOFError) as error:
                timed_out = isinstance(error, TimeoutError)
            _end(stream, process)
            reader.join(1.0)  # A program that ssh has started may still keep the pipe open.
            output = printable(b"".join(errors.copy()).decode(errors="replace")).strip()
            if _BUSY not in output or time.monotonic() > deadline - CLOSE_S:
                raise self._start_error(None if timed_out else process.returncode, output)
            if self._closed.wait(random.uniform(0.5, 2.0)):
                raise Unreachable("the connection was closed.")

    def _command(self) -> list[str]:
        # The login shell may be csh or fish, so it only starts sh or bash. Only a login shell of bash
        # knows commands such as ``module``.
        shell = "sh -c" if self._setup is None else "bash -lc"
        words = [shell, shlex.quote(_SCRIPT), "zpala", shlex.quote(self._setup or ":")]
        command = " ".join([*words, *map(shlex.quote, self._pythons)])
        if self._is_local:  # Like ssh, this shell can be killed without the helper.
            return ["sh", "-c", f"{command}; exit"]
        options = [word for option in _SSH_OPTIONS for word in ("-o", option)]
        return ["ssh", "-T", "-x", *options, "--", self._login, command]

    def _start(self) -> tuple[socket.socket, subprocess.Popen[bytes]]:
        """Spawns ssh (or a local helper), and returns a socket to its stdio, and the process.

        Unlike a pipe, a socket has timeouts, and another thread can interrupt a wait for it.
        """
        stream, other_end = socket.socketpair()
        self._socket = stream
        with other_end:
            try:
                self._process = subprocess.Popen(
                    self._command(),
                    stdin=other_end.fileno(),
                    stdout=other_end.fileno(),
                    stderr=subprocess.PIPE,
                    env={**os.environ, "SSH_ASKPASS_REQUIRE": "never"},
                    start_new_session=True,
                )
            except FileNotFoundError:
                stream.close()
                raise ConfigError("there is no ssh on this machine. Install OpenSSH.") from None
        return stream, self._process

    def _ping(self, stream: socket.socket) -> None:
        """Sends keepalive pings, so that the remote RPC server's idle timeout doesn't expire."""
        with suppress(OSError):
            while not self._closed.wait(messages.PING_S):
                with self._sending:
                    stream.sendall(messages.PING)

    def _start_error(self, status: int | None, output: str) -> Error:
        """Explains why the remote helper didn't start, given ssh's exit ``status`` (None on timeout) and its stderr."""
        last_line = output.rpartition("\n")[2]
        if status == _SSH_FAILED:
            return _ssh_failure(self._login, output)
        if status == _SETUP_FAILED:
            return ConfigError(f"the command of --setup has failed: {output or 'no output'}")
        if status == _NO_PYTHON:
            tried = " and no ".join(self._pythons)
            return ConfigError(f"it has no {tried}. {_NAME_PYTHON}.")
        if missing := re.match(r"(.+?): .*No module named '?zpala(\.?)", last_line):
            python, submodule = missing.groups()
            state = "another version of zpala" if submodule else "no zpala"
            return ConfigError(f"its {python} has {state}. {self._zpala_advice(python)}")
        if status is None:
            advice = f"Check that 'ssh {self._login} true' ends at once, without a question."
            return Unreachable(f"zpala has not started there in time. {advice}")
        return ConfigError(
            f"zpala can't start there (exit status {status}): {last_line or 'no output'}. Check that "
            f"its Python is 3.14. {self._zpala_advice('python3')}"
        )

    def _zpala_advice(self, python: str) -> str:
        command = self.install_command(python, "./zpala")
        return (
            f"{_NAME_PYTHON}, or install the same zpala there: copy its wheel or its clone, and pass that to pip, "
            f"as in: {command}"
        )


def with_real_address(host: Host) -> Host:
    """Returns ``host`` with its real address, if its address is an alias that only the ssh configuration knows."""
    if is_numeric(host.address) or look_up_all([host.address]).get(host.address):
        return host
    with suppress(OSError, subprocess.SubprocessError, ConfigError):
        command = ["ssh", "-G", "--", host.login]
        settings = subprocess.run(command, capture_output=True, timeout=LOGIN_S, check=True).stdout
        for name in re.findall(r"(?m)^hostname (\S+)$", settings.decode(errors="replace")):
            (real,) = parse_hosts(f"[{name}]:1" if ":" in name else f"{name}:1", "")
            # A loopback address is the entry of a tunnel, which only this machine can use.
            if real.address not in ("localhost", *LOOPBACK):
                moved = replace(host, address=real.address)
                return replace(moved, name=moved.host_port) if host.name == host.host_port else moved
    return host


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
            "a key with a passphrase. For another user name, write user@host:port in hosts.txt."
        )
    return Unreachable(f"{reason}. Check its line in hosts.txt, and that 'ssh {address}' works.")


def _pythons(python: str | None, *, has_setup: bool) -> list[str]:
    """Returns the shell-quoted commands of the Python interpreters to try on another machine, in order.

    If ``python`` is None, the candidates are this interpreter's path and python3. With a set-up command, python3 comes
    first, because the set-up may have selected it. A path in the home folder is also tried with ~, because that folder
    may differ. A value with several words is tried as a path, and then as a command with arguments.
    """
    pythons = [python or sys.executable]
    home = os.path.expanduser("~")
    if Path(pythons[0]).is_relative_to(home):
        pythons.append(f"~/{Path(pythons[0]).relative_to(home)}")
    if python is None:
        pythons.insert(0 if has_setup else len(pythons), "python3")
    commands = [_quoted(path) for path in pythons]
    with suppress(ValueError):  # Its quotes don't match, so it can only be a path.
        if len(words := shlex.split(python or "")) > 1:
            commands.append(" ".join(map(_quoted, words)))
    return commands


def _quoted(path: str) -> str:
    """Quotes ``path`` for a shell, but leaves a leading ~/ unquoted so that the shell expands it."""
    if path.startswith("~/"):
        return f"~/{shlex.quote(path.removeprefix('~/'))}"
    return shlex.quote(path)


def _read_greeting(stream: socket.socket, deadline: float) -> tuple[str, str]:
    """Waits for the remote helper's greeting line, and returns its zpala version and the path of its Python.

    Output of login scripts is skipped. ``deadline`` is a monotonic time, and is extended once the
    login has succeeded. It raises TimeoutError at the deadline, and EOFError if the stream ends.
    """
    pattern = re.compile(b"\n" + messages.GREETING + rb"([!-~]{1,40}) ([^\n]{1,4096})\n")
    received = b""
    logged_in = False
    while (left_s := deadline - time.monotonic()) > 0:
        stream.settimeout(left_s)
        data = stream.recv(4096)
        if not data:
            raise EOFError
        received = received[-4200:] + data
        if greeting := pattern.search(received):
            return greeting[1].decode(), printable(greeting[2].decode(errors="replace"))
        if not logged_in and _LOGGED_IN.encode() in received:
            logged_in = True
            deadline = time.monotonic() + IMPORT_S
    raise TimeoutError


def _follow_errors(stream: socket.socket, process: subprocess.Popen[bytes], lines: deque[bytes]) -> None:
    """Appends the stderr of ssh (``process``) to ``lines``, and disconnects once the remote helper stops serving."""
    pipe: Any = process.stderr
    with pipe:
        while line := pipe.readline(1000):
            lines.append(line)
            if line.endswith(messages.FAREWELL):
                process.kill()
                with suppress(OSError):
                    stream.shutdown(socket.SHUT_RDWR)
                return


def _end(stream: socket.socket, process: subprocess.Popen[bytes]) -> None:
    """Closes ``stream``, the stdin of ``process``, and kills the process unless it exits."""
    with suppress(OSError):
        stream.shutdown(socket.SHUT_WR)
    try:
        process.wait(CLOSE_S)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # This also kills the ssh to a jump host.
        process.wait(CLOSE_S)
    with suppress(OSError):
        stream.shutdown(socket.SHUT_RD)
    stream.close()
