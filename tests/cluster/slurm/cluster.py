"""A real Slurm cluster on this machine, for tests and for ``tests.soak.slurm``; see cluster.sh."""

import compileall
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil

from tests.end_to_end.processes import Process, Processes
from tests.faults import namespaces
from tests.waiting import LIMIT_S

SCRIPT = Path(__file__).with_name("cluster.sh")
ROOT = Path(__file__).resolve().parents[3]


def obstacle() -> str | None:
    """Returns the reason why this machine can't run the cluster, or None."""
    if shutil.which("slurmd") is None or shutil.which("munged") is None:
        return "needs the packages slurm-wlm and munge"
    return namespaces.obstacle()


class SlurmCluster:
    """A login machine and node1 to node4, until ``close``. A requeued job waits ``requeue_s`` seconds.

    Attributes:
        home: The folder of the user kim, in which commands run. All machines share it.
        local: A folder that each machine has for itself.
    """

    def __init__(self, requeue_s: int = 10) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="slurm-", dir="/tmp"))
        self._folder.chmod(0o755)
        self.home = self._folder / "home/kim"
        self.local = self._folder / "local"
        self._processes = Processes(self.home)
        compileall.compile_dir(ROOT / "zpala", quiet=1)  # The users can't write there.
        folders = (sys.base_prefix, sys.prefix, str(ROOT))
        needed = sorted({*folders, *map(os.path.realpath, folders)})  # A link may be in a private folder, too.
        try:
            command = ["bash", str(SCRIPT), str(self._folder), "start", *needed]
            subprocess.run(command, env={**os.environ, "REQUEUE_S": str(requeue_s)}, timeout=LIMIT_S, check=True)
        except BaseException:
            self.close()
            raise

    def start(self, line: str, *, user: str = "kim", machine: str = "login") -> Process:
        """Starts a line of the shell, as a user whose group may write new files."""
        return self._processes(command=self._command(line, user, machine))

    def run(self, line: str, *, user: str = "kim", machine: str = "login", status: int = 0) -> str:
        """Returns the output of a line of the shell, which must end with ``status``."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": LIMIT_S}
        done = subprocess.run(self._command(line, user, machine), cwd=self.home, check=False, **options)  # type: ignore[call-overload]
        assert done.returncode == status, f"{line} has ended with {done.returncode}:\n{done.stdout}"
        return str(done.stdout)

    def jobs(self) -> dict[str, tuple[str, str, str]]:
        """Returns the id, state and machine of kim's jobs that haven't ended, by names such as "s1-n0"."""
        lines = [line.split(",") for line in self.run("squeue --noheader --me --format %j,%i,%T,%N").split()]
        return {name.removeprefix("zpala-"): (number, state, machine) for name, number, state, machine in lines}

    def send(self, pattern: str, number: int) -> None:
        """Sends a signal to the newest process of the cluster whose command line has ``pattern``."""
        machines = {os.readlink(f"/proc/{file.read_text().strip()}/ns/pid") for file in self._folder.glob("*.init")}
        for process in sorted(psutil.process_iter(), key=lambda process: -process.pid):
            with suppress(psutil.Error, OSError):
                if (
                    re.search(pattern, " ".join(process.cmdline()))
                    and os.readlink(f"/proc/{process.pid}/ns/pid") in machines
                ):
                    process.send_signal(number)
                    return
        raise AssertionError(f"no process has {pattern!r}")

    def close(self) -> None:
        self._processes.close()
        subprocess.run(["bash", SCRIPT, self._folder, "stop"], timeout=LIMIT_S, check=False)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _command(self, line: str, user: str, machine: str) -> list[str]:
        variables = f"unset XDG_STATE_HOME TMPDIR; PATH={Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin"
        return [
            "bash",
            str(SCRIPT),
            str(self._folder),
            "on",
            machine,
            user,
            "bash",
            "-c",
            f"umask 002; {variables}; {line}",
        ]
