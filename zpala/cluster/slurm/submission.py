"""Submits the jobs of a run, although any Slurm command may fail, hang, or succeed without a reply.

Jobs are submitted on hold. A job is released only if sbatch has returned its id to this command, and every other held
job of the run is cancelled. So an sbatch call that timed out is safe to retry, and no job starts with old options.
"""

import logging
import os
import re
import shlex
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from zpala.cluster.plan import has_submitted
from zpala.cluster.slurm.commands import LIMIT_S, Job, RunJobCache, SlurmClient, call_patiently
from zpala.cluster.slurm.job import read_history
from zpala.errors import ConfigError, Error, NetworkError, RunDirectoryError, SlurmStateUnknown, SlurmUnanswered
from zpala.runs.rendezvous import BEAT_S, Rendezvous, RendezvousEntry, node_name

PATIENCE_S = 300.0  # longest time for which one call to Slurm is retried
SEE_SINFO = "sinfo lists the partitions, with their time limits and machines."
# zpala couldn't find or release the jobs with these options of sbatch.
_REFUSED_OPTIONS = {
    "-a|--array": "Use -n for the number of nodes, and --seeds for several runs",
    "-W|--wait|--wrap|--test-only": "Leave it out. --dry-run prints the script",
}
# These options would hide a job's id, or the output from which zpala reads why the job has failed.
_QUIET_OPTIONS = ("-Q", "--quiet")
_OUTPUT_OPTIONS = ("-o", "--output", "-e", "--error")
_CLUSTER_OPTION = re.compile(r"(?:-M|--clusters?=)(.+)|-M|--clusters?")
_JOB_LIMIT = re.compile(r"(Max|Grp)SubmitJob")  # The line after it is the same for all limits.
_JOB_ID = re.compile(r"^(?:Submitted batch job )?(\d+)(?:;.*| on cluster .*)?$", re.MULTILINE)


_log = logging.getLogger(__name__)


class JobLimitReached(ConfigError):
    """Slurm accepts no further job of this user or account."""


class SbatchOptions(NamedTuple):
    """The parsed value of ``--slurm``: the arguments for sbatch, the cluster's name, and the ignored options."""

    arguments: list[str]  # the words that sbatch gets
    cluster: str  # the cluster that -M names, or ""
    ignored: list[str]  # the names of the options that are left out


def sbatch_options(text: str) -> SbatchOptions:
    """Splits the value of ``--slurm`` as a shell does, or raises ConfigError."""
    try:
        words = iter(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"--slurm {text}: {error}. Write the options as for sbatch.") from None
    arguments = []
    cluster = ""
    ignored = []
    for word in words:
        if _has_line_break(word):
            raise ConfigError(f"--slurm: {word!r} has a line break. Remove it.")
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        for pattern, advice in _REFUSED_OPTIONS.items():
            if re.fullmatch(pattern, name):
                raise ConfigError(f"--slurm: zpala can't use {name}. {advice}.")
        if match := _CLUSTER_OPTION.fullmatch(word):
            cluster = match[1] or next(words, "")
        elif name in _QUIET_OPTIONS + _OUTPUT_OPTIONS:
            ignored.append(name)
            if word in _OUTPUT_OPTIONS:  # The next word is its value.
                next(words, "")
        else:
            arguments.append(word)
    return SbatchOptions(arguments, cluster, ignored)


def check_run_path(run: Path) -> None:
    """Raises ConfigError if a line "#SBATCH --output=" can't hold the path of ``run``, or of a folder of runs."""
    path = os.path.realpath(run)
    if _has_line_break(path) or "\\" in path:  # Slurm drops a backslash.
        raise ConfigError(f"{path!r}: Slurm can't use a path with a line break or a backslash. Give another --run-dir.")


def _has_line_break(text: str) -> bool:
    return "".join(text.splitlines()) != text


def refuse_early(text: str) -> None:
    """Raises ConfigError if ``sbatch --test-only`` rejects the options ``text``. It runs before PyTorch is imported."""
    options = sbatch_options(text)
    try:
        SlurmClient.of_this_shell(options.cluster).call("sbatch", "--test-only", *options.arguments, "--wrap=true")
    except NetworkError as refusal:
        # The command may only reattach to existing jobs, or the run may use a cluster that this shell doesn't name.
        may_be_wrong = isinstance(refusal, SlurmUnanswered) or _JOB_LIMIT.search(str(refusal)) or has_submitted(text)
        if not may_be_wrong:
            raise ConfigError(f"sbatch refuses --slurm {shlex.quote(text)}:\n{refusal}\n{SEE_SINFO}") from None


class Submission:
    """Submits jobs for ``run``: call ``find_existing``, ``submit`` for each node that has none, and ``confirm``.

    Then ``release`` or ``withdraw`` the jobs. ``check`` is called between retries, and may raise to cancel them.

    Attributes:
        existing: The jobs of earlier commands that wait or run, by rank.
        ids: The ids of the new jobs, by rank.
        may_have_started: Whether Slurm has been asked to release the new jobs.
    """

    def __init__(self, run: Path, queue: RunJobCache, check: Callable[[], None] = lambda: None) -> None:
        self.run = run
        self.queue = queue
        self.existing: dict[int, Job] = {}
        self.ids: dict[int, str] = {}
        self.may_have_started = False
        self._check = check
        self._has_strays = False  # Slurm may have jobs of this run that are neither existing nor new.
        self._has_called_sbatch = False
        self._was_unanswered = False

    def find_existing(self, earlier_nodes: int, nodes: int) -> None:
        """Finds the pending and running jobs of a run that had ``earlier_nodes`` nodes and shall have ``nodes``.

        Raises ``Error`` if the run may have jobs or running nodes that squeue doesn't list.
        """
        deadline = time.monotonic() + LIMIT_S
        try:
            jobs = self.patiently(self._living_jobs)
            while any(job.is_ending for job in jobs) and time.monotonic() < deadline:  # They may be requeued.
                time.sleep(1.0)
                jobs = self.patiently(self._living_jobs)
        except SlurmStateUnknown as error:
            may_have_jobs = any(read_history(self.run, rank).exit_code is None for rank in range(earlier_nodes))
            if isinstance(error, SlurmUnanswered) or may_have_jobs:
                raise
            jobs = []
        self._has_strays = any(job.is_held for job in jobs)
        self.existing = {self.queue.rank_of(job): job for job in jobs if not job.is_held}
        if entry := self._unlisted_node(nodes):
            raise RunDirectoryError(
                f"{self.run}: {node_name(entry.rank)} is running on {entry.machine}, but squeue lists no job for it. "
                f"Stop the run first: zpala stop {shlex.quote(str(self.run))}"
            )

    def submit(self, rank: int, arguments: Sequence[str]) -> str:
        """Submits the job of the node ``rank`` on hold, and returns the notices of sbatch.

        Raises:
            ConfigError: Slurm refuses the job. It is a ``JobLimitReached`` if there are too many.
            SlurmUnanswered: Slurm has not answered for ``PATIENCE_S``.
        """
        try:
            return self.patiently(partial(self._submit_once, rank, arguments))
        except SlurmStateUnknown:
            raise
        except NetworkError as refusal:
            text = f"sbatch has refused the job of {node_name(rank)}, so none was started:\n{refusal}"
            if _JOB_LIMIT.search(str(refusal)):
                raise JobLimitReached(text) from None
            raise ConfigError(f"{text}\n{SEE_SINFO}") from None

    def confirm(self) -> list[Job]:
        """Waits until squeue lists the newly submitted jobs, and returns the run's live jobs.

        Stray jobs, such as those of an sbatch call that timed out, are cancelled.
        """

        def attempt() -> list[Job]:
            jobs = self._cancel_strays()
            if missing := set(self.ids.values()) - {job.id for job in jobs}:
                raise SlurmUnanswered(f"squeue doesn't list the new job {min(missing)} as one of {self.run}.")
            return jobs

        return self.patiently(attempt)

    def release(self) -> None:
        def attempt() -> None:
            held = list(self.ids.values())
            if self.may_have_started:  # Slurm refuses to release a job that has ended.
                held = [job.id for job in self._living_jobs() if job.is_held and job.id in held]
            self.may_have_started = True
            if held:
                self.queue.slurm.call("scontrol", "release", ",".join(held))

        self.patiently(attempt)
        self.queue.forget()

    def withdraw(self) -> bool:
        """Cancels the jobs that this command has submitted, and returns whether it is certain that none is left."""
        if not self._has_called_sbatch:
            return True
        self._check = lambda: None  # A signal may be the reason for this call.
        new = list(self.ids.values())
        self.ids = {}
        try:
            if new:  # A cluster's sbatch wrapper may have changed the paths that identify them.
                self.patiently(partial(self.queue.slurm.call, "scancel", *new))
            self.patiently(self._cancel_strays)
        except Error as error:
            _log.warning("%s", error)
            return False
        return not self._was_unanswered  # An unanswered sbatch request may still be queued in the controller.

    def patiently[T](self, attempt: Callable[[], T]) -> T:
        return call_patiently(attempt, PATIENCE_S, self._check)

    def _submit_once(self, rank: int, arguments: Sequence[str]) -> str:
        slurm = self.queue.slurm
        if self._has_strays:  # Stray jobs count towards the job limit.
            self._cancel_strays()
        if not self._has_called_sbatch:  # Slurm doesn't check whether a machine fits a held job.
            slurm.call("sbatch", "--test-only", *arguments)
        self._has_called_sbatch = True
        try:
            output, notices = slurm.call("sbatch", "--hold", *arguments)
        except SlurmUnanswered:
            self._has_strays = self._was_unanswered = True
            raise
        if (match := _JOB_ID.search(output)) is None:
            raise NetworkError(f"It has printed no id of a job, but {output!r}.")
        self.ids[rank] = match[1]
        return notices

    def _cancel_strays(self) -> list[Job]:
        """Cancels the run's stray jobs, such as those of a timed-out sbatch, and returns its other live jobs."""
        known = {*self.ids.values(), *(job.id for job in self.existing.values())}
        jobs = self._living_jobs()
        if strays := [job.id for job in jobs if job.id not in known]:
            self.queue.slurm.call("scancel", *strays)
        self._has_strays = False
        return [job for job in jobs if job.id in known]

    def _living_jobs(self) -> list[Job]:
        return [job for job in self.queue.all_jobs() if not job.has_ended]

    def _unlisted_node(self, nodes: int) -> RendezvousEntry | None:
        """Returns the rendezvous entry of a node that still writes heartbeats but has no job in squeue, or None."""
        rendezvous = Rendezvous(self.run)
        entries = [
            rendezvous.newest(rank)
            for rank in rendezvous.listing().starts.keys() - self.existing.keys()
            if rank < nodes
        ]
        unended = [entry for entry in entries if entry is not None and entry.exit_code is None]
        deadline = time.monotonic() + 2 * BEAT_S
        while unended and time.monotonic() < deadline:
            time.sleep(1.0)
            for entry in unended:
                if rendezvous.newest(entry.rank) != entry:
                    return entry
        return None


def release_all(submissions: Sequence[Submission]) -> None:
    """Releases the held Slurm jobs, run by run. If that fails, the error says which runs have started."""
    for position, submission in enumerate(submissions):
        try:
            submission.release()
        except Error as error:
            facts = [f"{earlier.run} has started" for earlier in submissions[:position]]
            facts.append(f"the jobs of {submission.run} may have started, or be on hold")
            facts += [f"{later.run} has not started" for later in submissions[position + 1 :]]
            text = f"{error}\n{'; '.join(facts)}. Repeat the command to start the rest."
            raise Error(text, error.exit_code) from None
