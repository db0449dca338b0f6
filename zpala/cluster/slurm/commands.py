"""Calls Slurm's own commands, and reads their output.

No file holds the ids of a run's jobs. squeue lists each job with the paths of its script and its
output. So a copy of a run directory has no jobs, and a job is found even if its launcher was
killed, or a site's sbatch has copied the script.
"""

from __future__ import annotations

import os
import re
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from zpala.errors import ConfigError, NetworkError
from zpala.runs.meeting import Entry, node_name, rank_of
from zpala.system.stdio import printable
from zpala.system.torch_variables import torch_variables

FOLDER = "slurm"
LIMIT_S = 120.0  # longest wait for Slurm; a busy controller makes sbatch try again for this long
# Sites ask programs to call squeue rarely, so the pause grows while nothing happens.
PAUSES_S = (1.0, 30.0)
_FIELDS = "JobID State Reason BatchHost Requeue exit_code PreemptTime TimeLimit TimeLeft Command StdOut"
_FORMAT = ",".join(f"{field}:0\t" for field in _FIELDS.split())  # The width 0 cuts nothing off.
_RUNNING = frozenset({"RUNNING", "CONFIGURING", "RESIZING", "SIGNALING"})
_ENDING = frozenset({"COMPLETING", "STAGE_OUT"})
_FAILED = frozenset({"FAILED", "BOOT_FAIL", "NODE_FAIL", "OUT_OF_MEMORY"})
_ENDED = _FAILED | {"COMPLETED", "CANCELLED", "DEADLINE", "PREEMPTED", "REVOKED", "TIMEOUT"}


class Job(NamedTuple):
    """A line of squeue."""

    id: str
    state: str  # Slurm's word, such as PENDING
    reason: str  # Slurm's reason for that state, such as Priority, or ""
    machine: str
    may_requeue: bool
    exit_code: int  # the exit status of its script, or 0 if a signal or Slurm itself has ended it
    is_preempted: bool
    limit_s: int | None
    left_s: int
    files: tuple[Path, Path]  # its script and its output

    @property
    def is_running(self) -> bool:
        return self.state in _RUNNING

    @property
    def is_ending(self) -> bool:
        return self.state in _ENDING

    @property
    def has_ended(self) -> bool:
        return self.state in _ENDED

    @property
    def has_failed(self) -> bool:
        return self.state in _FAILED


def call(*command: str, variables: Mapping[str, str] | None = None) -> tuple[str, str]:
    """Runs a command of Slurm with further environment ``variables``; returns stdout and stderr.

    Raises:
        ConfigError: There is no such command.
        NetworkError: It has failed, and the message has its words. Or it has not answered.
    """
    # The user's defaults would hide jobs or ask questions, and a job's variables describe that job.
    hidden = re.compile(r"ZPALA_|SQUEUE_|SCANCEL_|SLURM_(?!CONF|CLUSTERS|JWT)")
    environ = {name: value for name, value in os.environ.items() if not hidden.match(name)}
    for name, value in torch_variables().items():  # They were chosen for this machine.
        if environ.get(name) == value:
            del environ[name]
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env=environ | dict(variables or {}),
            timeout=LIMIT_S,
            check=False,
        )
    except OSError as error:
        raise ConfigError(
            f"can't run Slurm's command {command[0]} ({error.strerror}). Give this command on a "
            "login machine of the cluster, where Slurm is in PATH."
        ) from None
    except subprocess.TimeoutExpired:
        raise NetworkError(f"{command[0]} has not answered within {LIMIT_S:g} s.") from None
    words = "\n".join(map(printable, result.stderr.strip().splitlines()))
    # scancel reports a job of another user, and still ends with 0.
    if result.returncode or ("permission denied" in words and command[0] == "scancel"):
        raise NetworkError(words or f"{command[0]} has ended with exit status {result.returncode}.")
    return result.stdout, words


def list_jobs(selection: str) -> list[Job]:
    """Returns the jobs that an option of squeue selects, also those that have just ended."""
    lines, _ = call("squeue", "--noheader", "--all", "--states=all", selection, f"-O{_FORMAT}")
    return [job for job in map(parse_job, lines.splitlines()) if job is not None]


def parse_job(line: str) -> Job | None:
    """Returns the job in a line of ``list_jobs``, or None for another line."""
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
    """Converts [[DAYS-]HOURS:]MINUTES:SECONDS. Returns None for a word such as UNLIMITED."""
    match = re.fullmatch(r"(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+)", duration)
    if match is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
    return ((24 * days + hours) * 60 + minutes) * 60 + seconds


def job_file(run: Path, rank: int, suffix: str) -> Path:
    """Returns the absolute path of a job's script (".sh"), output (".out") or note (".json")."""
    return run.resolve() / FOLDER / f"{node_name(rank)}{suffix}"


class Queue:
    """The jobs of the run directory ``run``. Several threads share one call of squeue."""

    def __init__(self, run: Path) -> None:
        self._folder = run.resolve() / FOLDER
        self._owner = run.stat().st_uid
        self._lock = threading.Lock()
        self._jobs: Sequence[Job] = ()
        self._error: NetworkError | None = None
        self._asked_at = float("-inf")
        self._changed_at = time.monotonic()

    def all_jobs(self) -> list[Job]:
        """Asks Slurm for the jobs now. It raises the errors of ``call``."""
        return [job for job in list_jobs(f"--user={self._owner}") if self._rank_of(job) is not None]

    def by_rank(self) -> dict[int, Job]:
        """Returns each node's job that hasn't ended, or else its newest. It may be seconds old."""
        with self._lock:
            now = time.monotonic()
            shortest_s, longest_s = PAUSES_S
            pause_s = min(max((now - self._changed_at) / 4, shortest_s), longest_s)
            if now - self._asked_at >= pause_s:
                self._ask()
            if self._error is not None:
                raise self._error
            jobs = sorted(self._jobs, key=lambda job: (not job.has_ended, int(job.id)))
        return {rank: job for job in jobs if (rank := self._rank_of(job)) is not None}

    def living(self) -> dict[int, Job]:
        return {rank: job for rank, job in self.by_rank().items() if not job.has_ended}

    def expect_change(self) -> None:
        """Makes the next calls ask Slurm more often, because a job is about to change its state."""
        self._changed_at = time.monotonic()

    def forget(self) -> None:
        """Makes the next call ask Slurm, because this process has changed the jobs."""
        self.expect_change()
        self._asked_at = float("-inf")

    def _rank_of(self, job: Job) -> int | None:
        return next((rank_of(file.stem) for file in job.files if file.parent == self._folder), None)

    def _ask(self) -> None:
        before = [(job.id, job.state) for job in self._jobs]
        try:
            self._jobs = self.all_jobs()
            self._error = None
        except NetworkError as error:
            self._error = error
        self._asked_at = time.monotonic()
        if [(job.id, job.state) for job in self._jobs] != before:
            self.expect_change()


def exclude_machine(job: str, machine: str) -> None:
    """Keeps the waiting job with the id ``job`` off one more ``machine``; see ``call``."""
    before, _ = call("squeue", "--noheader", f"--jobs={job}", "--format=%x")
    machines = [*before.splitlines()[-1:], machine]
    call("scontrol", "update", f"JobId={job}", f"ExcNodeList={','.join(filter(None, machines))}")


def stop_job(job: Job, entry: Entry | None) -> None:
    """Ends a job, with a checkpoint if its node's ``entry`` says that it runs; see ``call``."""
    if job.is_running and entry is not None and (entry.job, entry.exit_code) == (job.id, None):
        # A job that is cancelled has only Slurm's KillWait, which is too short for a replay buffer.
        call("scancel", "--batch", "--state=RUNNING", "--signal=INT", job.id)
    else:
        call("scancel", job.id)
