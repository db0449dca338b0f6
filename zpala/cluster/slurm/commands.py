"""Calls Slurm's own commands, and parses their output.

No file lists the ids of a run's jobs. Instead, a job is identified by the paths of its script and its output, which
squeue reports. So a copy of a run directory has no jobs. A job is also found if its launcher was killed, or if a site's
sbatch has copied the script.
"""

import logging
import os
import re
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from zpala.errors import ConfigError, NetworkError, SlurmStateUnknown, SlurmUnanswered
from zpala.runs.log_tailing import last_lines
from zpala.runs.rendezvous import Rendezvous, RendezvousEntry, node_name, rank_of
from zpala.system.stdio import printable
from zpala.system.torch_env_vars import torch_variables

FOLDER = "slurm"
CLUSTER_FILE = f"{FOLDER}/cluster"  # the ClusterName of the cluster to which the run's jobs were submitted
LIMIT_S = 120.0  # longest wait for Slurm; a busy controller makes sbatch try again for this long
# Sites ask programs to call squeue rarely, so polling backs off from the first to the second value while idle.
PAUSES_S = (1.0, 30.0)
_FIELDS = "JobID State Reason BatchHost Requeue exit_code PreemptTime TimeLimit TimeLeft Command StdOut"
_FORMAT = ",".join(f"{field}:0\t" for field in _FIELDS.split())  # The width 0 cuts nothing off.
_RUNNING = frozenset({"RUNNING", "CONFIGURING", "RESIZING", "SIGNALING"})
_ENDING = frozenset({"COMPLETING", "STAGE_OUT"})
_FAILED = frozenset({"FAILED", "BOOT_FAIL", "NODE_FAIL", "OUT_OF_MEMORY"})
_ENDED = _FAILED | {"COMPLETED", "CANCELLED", "DEADLINE", "PREEMPTED", "REVOKED", "TIMEOUT"}
# These variables choose the cluster and the defaults of sbatch. The excluded ones would hide the jobs or their output.
_SITE = re.compile(r"SBATCH_(?!(WAIT|ARRAY_INX|OUTPUT|ERROR|OPEN_MODE)$)|SLURM_(CONF|CLUSTERS)$")
# These variables are removed for Slurm's commands. The user's defaults could hide jobs or cause prompts, and the
# variables of an enclosing job apply only to that job.
_HIDDEN = re.compile(r"ZPALA_|SBATCH_|SQUEUE_|SCANCEL_|SLURM_(?!CONF_SERVER|JWT)")
_BUSY = re.compile(r"(?i)timed out|unable to contact|temporarily|zero bytes|connection|communication|standby")


_log = logging.getLogger(__name__)


class Job(NamedTuple):
    """A Slurm job, parsed from one line of squeue's output."""

    id: str
    state: str  # Slurm's job state, such as PENDING
    reason: str  # Slurm's reason for that state, such as Priority, or ""
    machine: str
    may_requeue: bool
    exit_code: int  # the exit status of its script, or 0 if a signal or Slurm has ended the script itself
    is_preempted: bool
    limit_s: int | None
    left_s: int
    files: tuple[Path, Path]  # its script and its output

    @property
    def is_running(self) -> bool:
        return self.state in _RUNNING

    @property
    def is_held(self) -> bool:
        return self.state == "PENDING" and self.reason == "JobHeldUser"

    @property
    def is_ending(self) -> bool:
        return self.state in _ENDING

    @property
    def has_ended(self) -> bool:
        return self.state in _ENDED

    @property
    def has_failed(self) -> bool:
        return self.state in _FAILED


class SlurmClient:
    """Calls the Slurm commands of one cluster.

    ``site`` has the environment variables that choose the cluster and the defaults of sbatch. They replace this
    process's variables, so that zpala finds a run's jobs even when it is called from another shell.
    """

    def __init__(self, site: Mapping[str, str] | None = None) -> None:
        self.site = dict(site or {})

    @classmethod
    def of_this_shell(cls, cluster: str = "", earlier: Mapping[str, str] | None = None) -> SlurmClient:
        """Returns a client for ``cluster`` (the option -M), or else for the cluster that this shell's variables name.

        ``earlier`` has the Slurm environment variables of an earlier command. This shell's variables override them.
        """
        site = {**(earlier or {}), **{name: value for name, value in os.environ.items() if _SITE.match(name)}}
        if cluster := cluster or site.get("SBATCH_CLUSTERS") or site.get("SLURM_CLUSTERS", ""):
            site["SLURM_CLUSTERS"] = cluster
        site.pop("SBATCH_CLUSTERS", None)
        return cls(site)

    def call(self, *command: str) -> tuple[str, str]:
        """Runs a command, and returns its stdout and stderr.

        Raises:
            ConfigError: There is no such command.
            SlurmUnanswered: The Slurm controller has not answered.
            NetworkError: The command has failed, and the message has its stderr.
        """
        result = self._execute(command)
        words = "\n".join(map(printable, result.stderr.strip().splitlines()))
        # scancel may report an error, and still end with 0.
        has_failed = result.returncode or (command[0] == "scancel" and ("denied" in words or _BUSY.search(words)))
        if has_failed:
            error_type = SlurmUnanswered if _BUSY.search(words) or result.returncode < 0 else NetworkError
            raise error_type(words or f"{command[0]} has ended with exit status {result.returncode}.")
        return result.stdout, words

    def jobs(self, selection: str) -> list[Job]:
        """Returns the jobs that the squeue option ``selection`` matches, including jobs that have just ended."""
        lines, _ = self.call("squeue", "--noheader", "--all", "--states=all", selection, f"-O{_FORMAT}")
        return [job for job in map(parse_job, lines.splitlines()) if job is not None]

    def cluster_name(self) -> str:
        """Returns the name of the cluster that answers, or "" if scontrol doesn't report it."""
        try:
            match = re.search(r"^ClusterName *= *(\S+)", self.call("scontrol", "show", "config")[0], re.MULTILINE)
        except SlurmUnanswered:
            raise
        except NetworkError:
            return ""
        return match[1] if match else ""

    def exclude_machine(self, job: str, machine: str) -> None:
        """Adds ``machine`` to the excluded machines of the pending job with the id ``job``."""
        before, _ = self.call("squeue", "--noheader", f"--jobs={job}", "--format=%x")
        machines = [*before.splitlines()[-1:], machine]
        self.call("scontrol", "update", f"JobId={job}", f"ExcNodeList={','.join(filter(None, machines))}")

    def stop_job(self, job: Job, rendezvous: Rendezvous, entry: RendezvousEntry | None) -> None:
        """Lets a running node checkpoint and exit, or else cancels ``job``. ``entry`` is its node's last heartbeat."""
        if job.is_running and entry is not None and (entry.job, entry.exit_code) == (job.id, None):
            # A cancelled job gets only Slurm's KillWait as grace period, which is too short to save a replay buffer.
            self.call("scancel", "--batch", "--state=RUNNING", "--signal=INT", job.id)
            with suppress(OSError):  # A wrapper in --python may not pass the signal on.
                rendezvous.request_stop(entry)
        else:
            self.call("scancel", job.id)

    def _execute(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        environ = {name: value for name, value in os.environ.items() if not _HIDDEN.match(name)}
        for name, value in torch_variables().items():  # They were chosen for this machine.
            if environ.get(name) == value:
                del environ[name]
        environ |= self.site
        if "SLURM_CONF" in environ and not os.path.exists(environ["SLURM_CONF"]):  # An upgrade has moved it.
            del environ["SLURM_CONF"]
            environ |= {name: value for name, value in os.environ.items() if name == "SLURM_CONF"}
        try:
            return subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                env=environ,
                timeout=LIMIT_S,
                check=False,
            )
        except OSError as error:
            raise ConfigError(
                f"can't run Slurm's command {command[0]} ({error.strerror}). Give this command on a "
                "login machine of the cluster, where Slurm is in PATH."
            ) from None
        except subprocess.TimeoutExpired:
            raise SlurmUnanswered(f"{command[0]} has not answered within {LIMIT_S:g} s.") from None


def call_patiently[T](attempt: Callable[[], T], limit_s: float, check: Callable[[], None]) -> T:
    """Retries ``attempt`` with exponential backoff while it raises SlurmUnanswered, for up to ``limit_s``.

    ``check`` is called during the pauses, and may raise to cancel the retries.
    """
    began = time.monotonic()
    pause_s, longest_s = PAUSES_S
    while True:
        try:
            return attempt()
        except SlurmUnanswered as error:
            if time.monotonic() + pause_s > began + limit_s:
                raise
            _log.warning("Slurm doesn't answer (%s). Trying again in %g s", str(error).rstrip("."), pause_s)
        for _ in range(round(pause_s)):
            check()
            time.sleep(1.0)
        pause_s = min(2 * pause_s, longest_s)


def parse_job(line: str) -> Job | None:
    """Parses one line of squeue's output in the format ``_FORMAT``, or returns None if the line describes no job."""
    fields = line.removesuffix("\t").split("\t")
    if len(fields) != len(_FIELDS.split()) or not fields[0].isdecimal():
        return None
    number, state, reason, machine, requeue, status, preempted_at, limit, left, *files = fields
    # Slurm gives the exit status as "STATUS:SIGNAL", or as the system call wait does.
    digits, is_split, _ = status.partition(":")
    exit_code = int(digits) if digits.isdecimal() else 0
    if not is_split:
        exit_code = exit_code // 256 if exit_code % 256 == 0 else 0
    return Job(
        number,
        state,
        "" if reason == "None" else printable(reason),
        printable(machine),
        may_requeue=requeue != "0",
        exit_code=exit_code,
        is_preempted=preempted_at not in ("", "N/A", "None"),
        limit_s=_seconds(limit),
        left_s=_seconds(left) or 0,
        files=(Path(files[0]), Path(files[1])),
    )


def _seconds(duration: str) -> int | None:
    """Converts [[DAYS-]HOURS:]MINUTES:SECONDS to seconds. Returns None for a word such as UNLIMITED."""
    match = re.fullmatch(r"(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+)", duration)
    if match is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
    return ((24 * days + hours) * 60 + minutes) * 60 + seconds


def job_file(run: Path, rank: int, suffix: str) -> Path:
    """Returns the absolute path of a job's script (".sh"), output (".out") or history (".json")."""
    return run.resolve() / FOLDER / f"{node_name(rank)}{suffix}"


class RunJobCache:
    """A cached view of the Slurm jobs of the run directory ``run``. Several threads share one call of squeue."""

    def __init__(self, run: Path, slurm: SlurmClient) -> None:
        self.slurm = slurm
        self._cluster_file = run / CLUSTER_FILE
        self._cluster = printable("".join(last_lines(self._cluster_file)))
        self._folder = run.resolve() / FOLDER
        self._owner = run.stat().st_uid
        self._lock = threading.Lock()
        self._jobs: Sequence[Job] = ()
        self._error: SlurmStateUnknown | None = None
        self._asked_at = float("-inf")
        self._changed_at = time.monotonic()

    def all_jobs(self) -> list[Job]:
        """Queries the run's jobs, bypassing the cache.

        Raises SlurmStateUnknown if squeue fails, or if the jobs were submitted to another cluster.
        """
        try:
            jobs = [job for job in self.slurm.jobs(f"--user={self._owner}") if self.rank_of(job) >= 0]
        except SlurmUnanswered:
            raise
        except (NetworkError, ConfigError) as error:
            raise SlurmStateUnknown(str(error)) from None
        has_none = all(job.has_ended for job in jobs)
        if self._cluster and has_none and (name := self.slurm.cluster_name()) not in ("", self._cluster):
            raise SlurmStateUnknown(
                f"its jobs were submitted to the cluster {self._cluster}, and this is {name}. "
                f"Give the command on a login machine of {self._cluster}. If no job is left there, "
                f"delete {self._cluster_file}."
            )
        self._cluster = ""  # Asking once is enough.
        return jobs

    def by_rank(self) -> dict[int, Job]:
        """Returns one job per rank: preferably one that hasn't ended, then one that isn't held, then the newest.

        The result is cached, and may be seconds old.
        """
        with self._lock:
            now = time.monotonic()
            shortest_s, longest_s = PAUSES_S
            pause_s = min(max((now - self._changed_at) / 4, shortest_s), longest_s)
            if now - self._asked_at >= pause_s:
                self._ask()
            if self._error is not None:
                raise self._error
            jobs = sorted(self._jobs, key=lambda job: (not job.has_ended, not job.is_held, int(job.id)))
        return {self.rank_of(job): job for job in jobs}

    def living(self) -> dict[int, Job]:
        return {rank: job for rank, job in self.by_rank().items() if not job.has_ended}

    def held(self, rank: int) -> list[str]:
        """Returns the ids of the jobs of the node ``rank`` that are on hold, according to the cached squeue output."""
        return [job.id for job in self._jobs if job.is_held and self.rank_of(job) == rank]

    def expect_change(self) -> None:
        """Resets the polling backoff, because a job is about to change its state."""
        self._changed_at = time.monotonic()

    def forget(self) -> None:
        """Invalidates the cache, because this process has changed the jobs."""
        self.expect_change()
        self._asked_at = float("-inf")

    def rank_of(self, job: Job) -> int:
        """Returns the rank of the job's node, or -1 if the job doesn't belong to this run."""
        ranks = [rank_of(file.stem) for file in job.files if file.parent == self._folder]
        return next((rank for rank in ranks if rank is not None), -1)

    def _ask(self) -> None:
        before = [(job.id, job.state) for job in self._jobs]
        try:
            self._jobs = self.all_jobs()
            self._error = None
        except SlurmStateUnknown as error:
            self._error = error
        self._asked_at = time.monotonic()
        if [(job.id, job.state) for job in self._jobs] != before:
            self.expect_change()
