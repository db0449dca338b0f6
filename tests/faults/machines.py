"""A desk and some machines, made of network namespaces. Each machine runs a real sshd.

Every host has its own home folder and /etc/passwd, in a mount namespace. So ssh reads throw-away
keys and settings from its usual places. The machines can't see the desk's files, and the desk can't
connect to the port of the nodes.
"""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tests.faults import namespaces
from tests.faults.namespaces import Host, run
from tests.waiting import LIMIT_S, wait_until

PORT: Final = 5670
SSHD: Final = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin") or "sshd"
_numbers: Final = itertools.count()
_AT_HOME: Final = 'mount --bind "$0/.passwd" /etc/passwd; export HOME="$0"; exec "$@"'
_SERVE: Final = 'mount -t tmpfs none /run; mkdir /run/sshd; mount -t tmpfs none "$0"; exec "$@"'
_SSHD_OPTIONS: Final = ("UsePAM=no", "StrictModes=no", "PidFile=none", "SetEnv=CXX=no-compiler CUDA_VISIBLE_DEVICES=")


def obstacle() -> str | None:
    """Returns the reason why the machines can't be created here, or None."""
    if not os.path.isabs(SSHD) or shutil.which("tcpdump") is None:
        return "needs the packages openssh-server and tcpdump"
    return namespaces.obstacle()


class Computer(Host):
    """A host with a home folder. Prefix a command with ``at_home`` to run it there with that home folder."""

    def __init__(self, name: str, address: str, home: Path) -> None:
        super().__init__(name, address)
        self.home = home
        self.at_home = (*self.command, "sh", "-ec", _AT_HOME, str(home))
        self._sshd: subprocess.Popen[bytes] | None = None
        (home / ".ssh").mkdir(parents=True)
        users = f"root:x:0:0::{home}:/bin/bash\nsshd:x:101:65534::/run/sshd:/usr/sbin/nologin\n"
        (home / ".passwd").write_text(users)

    def boot(self, hidden: Path, before: Sequence[str] = ()) -> None:
        """Starts sshd with the command prefix ``before``. The folder ``hidden`` appears empty to it."""
        options = [word for option in _SSHD_OPTIONS for word in ("-o", option)]
        key = self.home / ".ssh/host"
        sshd = [SSHD, "-D", "-f", os.devnull, "-h", str(key), "-E", os.devnull, *options]
        self._sshd = subprocess.Popen([*self.at_home, *before, "sh", "-ec", _SERVE, hidden, *sshd])
        wait_until(lambda: run(*self.command, "ss", "-Hltn", "sport", "=", ":22"))

    def processes(self) -> dict[int, str]:
        """Returns the command lines of its processes by their ids, without the listening sshd."""
        commands = {}
        for pid in map(int, run("ip", "netns", "pids", self.name).split()):
            with contextlib.suppress(OSError):
                commands[pid] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        return {pid: text for pid, text in commands.items() if "[listener]" not in text}

    def nodes(self) -> list[int]:
        """Returns the ids of the processes that run ``zpala node``."""
        return [pid for pid, text in self.processes().items() if " zpala node " in text]

    def shut_down(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Sends a signal to all its processes, and waits for their end."""

        def have_ended() -> bool:
            pids = sorted(map(int, run("ip", "netns", "pids", self.name).split()))
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            return not pids

        wait_until(have_ended)
        if self._sshd is not None:
            self._sshd.wait(LIMIT_S)

    @contextlib.contextmanager
    def unplugged(self) -> Iterator[None]:
        """Within the block, nothing arrives at this host or leaves it."""
        run("ip", "-n", self.name, "link", "set", "eth0", "down")
        try:
            yield
        finally:
            run("ip", "-n", self.name, "link", "set", "eth0", "up")


class Site:
    """A ``desk`` whose user can log in on all ``machines``. The machines are not booted yet."""

    def __init__(self, desk: Computer, machines: Sequence[Computer]) -> None:
        self.desk = desk
        self.machines = machines
        self.project = desk.home / "project"
        self.project.mkdir()
        public = make_key(desk.home / ".ssh/id_ed25519")
        known = ""
        for machine in machines:
            (machine.home / ".ssh/authorized_keys").write_text(public)
            known += f"{machine.address} {make_key(machine.home / '.ssh/host')}"
        (desk.home / ".ssh/known_hosts").write_text(known)
        lines = [f"m{rank} {machine.address}:{PORT}\n" for rank, machine in enumerate(machines)]
        (self.project / "hosts.txt").write_text("".join(lines))
        run("ip", "-n", desk.name, "rule", "add", "dport", str(PORT), "prohibit")

    def boot(self, *machines: Computer) -> None:
        """Boots ``machines``, or all machines if none is given."""
        for machine in machines or self.machines:
            machine.boot(self.desk.home)

    def leftovers(self) -> list[str]:
        """Returns the command lines of all processes on the machines, except for their sshd."""
        return [text for machine in self.machines for text in machine.processes().values()]


def make_key(path: Path) -> str:
    """Writes a new secret key of ssh, and returns its public key."""
    path.unlink(missing_ok=True)
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path))
    return path.with_suffix(".pub").read_text()


@contextlib.contextmanager
def site(folder: Path, size: int, home: str = "home") -> Iterator[Site]:
    """Yields a site with ``size`` machines, whose home folders have the name ``home``."""
    namespaces._sweep()
    switch = f"zpala{os.getpid()}w{next(_numbers)}"
    run("ip", "netns", "add", switch)
    computers: list[Computer] = []
    try:
        run("ip", "-n", switch, "link", "add", "switch", "up", "type", "bridge")
        for number in range(size + 1):
            name = f"zpala{os.getpid()}m{next(_numbers)}"
            place = folder / (f"m{number - 1}/{home}" if number else "desk")
            computers.append(Computer(name, f"10.97.33.{number + 10}", place))
            run("ip", "netns", "add", name)
            other_end = ("peer", "name", f"port{number}", "netns", switch)
            run("ip", "link", "add", "eth0", "netns", name, "type", "veth", *other_end)
            run("ip", "-n", switch, "link", "set", f"port{number}", "master", "switch", "up")
            address = f"addr add {computers[-1].address}/24 dev eth0"
            for words in (address, "link set lo up", "link set eth0 up"):
                run("ip", "-n", name, *words.split())
        yield Site(computers[0], computers[1:])
    finally:
        for computer in computers:
            computer.shut_down()
        namespaces._delete([switch, *(computer.name for computer in computers)])
