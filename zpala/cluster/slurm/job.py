"""The supervisor in a Slurm job: it runs one node, and restarts the node or requeues the job when needed.

A node that is killed or fails is restarted in the same job; ``restart_policy`` sets the limit. Shortly before the time
limit, the node is stopped with a checkpoint, and the job requeues itself. Slurm requeues a job that loses its machine.
If the node keeps failing while nodes on other machines work, the job is requeued on another machine, once. The job is
also requeued on another machine if its port is in use.

This program doesn't import PyTorch, so it stays small, and the OOM killer doesn't choose it.

It handles these signals:

* SIGINT comes from ``zpala stop``: the job ends permanently.
* SIGTERM and SIGUSR1 requeue the job, unless Slurm says that it was cancelled.
"""

import errno
import logging
import math
import os
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from zpala.cluster.restart_policy import RESTARTS_MAX, STABLE_S, plan_restart
from zpala.cluster.slurm.commands import LIMIT_S, Job, RunJobCache, SlurmClient, job_file
from zpala.cluster.slurm.script import JOB_VARIABLES, BatchScriptSlurmClient
from zpala.cluster.timeouts import CHECKPOINT_S
from zpala.errors import FINISHED_CODES, Error, ExitCode, NetworkError, SlurmUnanswered, describe_status
from zpala.gossip.messages import EndReason
from zpala.runs.code_snapshot import snapshot_variables
from zpala.runs.directory import REPLAY_FILE, node_path, unwritable, write_atomically
from zpala.runs.log_file import FOLLOWED_VARIABLE, LogLine, format_log_line, parse_log_line
from zpala.runs.log_tailing import GrowingFile
from zpala.runs.process_status import read_process_facts
from zpala.runs.rendezvous import VISIBLE_S, Rendezvous, RendezvousEntry, node_name, written_by_owner
from zpala.system.output_rate_limit import limit_output
from zpala.system.signals import ending_signals
from zpala.system.slurm_allocation import allocated_bytes
from zpala.system.stdio import print_error
from zpala.transport.rank_claim import is_port_taken

MOVES_MAX = 8  # maximum number of consecutive moves to another machine because the port is in use
STARTS = "starts the node on"  # Each start of the node puts these words into the job's output.
RESTART_S = 2.0  # Slurm's own signal may arrive this long after the node's end, which is then no crash.
ASK_S = 600.0  # interval between queries of the job's time limit, which may be changed
RETRY_S = 10.0
REQUEUE_S = 600.0  # longest time for which a requeue is tried while Slurm doesn't answer
# A node that ends with one of these exit statuses is not restarted, because it would fail again.
FINAL_CODES = (ExitCode.NETWORK, ExitCode.NUMERICAL, ExitCode.OUTVOTED)


class JobRestartState(BaseModel):
    """The state that a node's Slurm job keeps across restarts and requeues. The launcher reads it for its reports."""

    job: str = ""
    attempts: int = 0  # see ``plan_restart``
    crashed_after_s: float | None = None  # the lifetime of the last start, if it has crashed
    furthest: int = 0  # the highest cluster env_steps that the node had reported before its last start
    moves: int = 0  # how often the job has moved to another machine since the last successful start
    memory_mb: int = 0  # the job's memory, or 0 if Slurm hasn't told it
    is_stopped: bool = False  # ``zpala stop`` has ended the job.
    last_end: str = ""  # the way in which the last start has ended
    lacked_memory: bool = False  # whether the last start has ended at the node's memory limit
    exit_code: int | None = None  # the job's exit status, once it has ended permanently
    problem: str = ""  # the reason why the job has ended before the end of the run, with advice


def read_history(run: Path, rank: int) -> JobRestartState:
    """Reads the restart state that the Slurm job of the node ``rank`` has saved, or returns an empty one."""
    with suppress(OSError, ValidationError):
        return JobRestartState.model_validate_json(job_file(run, rank, ".json").read_bytes())
    return JobRestartState()


def write_history(run: Path, rank: int, history: JobRestartState) -> None:
    write_atomically(job_file(run, rank, ".json"), history.model_dump_json())


def memory_advice(history: JobRestartState) -> str:
    amount = f"--mem={2 * history.memory_mb}M, twice as much as now," if history.memory_mb else "a larger --mem"
    return f"Repeat the command with {amount} in --slurm, or with fewer simulators."


def _describe_failures(history: JobRestartState) -> str:
    end = history.last_end or "has lost its machine"
    advice = f" {memory_advice(history)}" if history.lacked_memory else ""
    return (
        f"{RESTARTS_MAX + 1} starts in a row have added no env_steps, or crashed within "
        f"{STABLE_S / 60:g} minutes. The last one {end}.{advice}"
    )


def is_cancelled(job: Job) -> bool:
    """Returns whether a signalled job must not requeue itself, because it was cancelled or is already requeued."""
    return not (job.is_running or job.is_preempted or job.reason == "TimeLimit")


def lead_s(node: Path, checkpoint_s: float, limit_s: float) -> float:
    """Returns how many seconds before the job's time limit to stop the node, whose directory is ``node``.

    That time is lost for training, so only a node whose checkpoints include a replay buffer gets all of
    ``checkpoint_s``. The result is at most a quarter of the time limit ``limit_s``.
    """
    if not any(node.glob(f"checkpoints/*/{REPLAY_FILE}")):
        checkpoint_s = CHECKPOINT_S
    return min(checkpoint_s, limit_s / 4)


def _works_elsewhere(entry: RendezvousEntry) -> bool:
    return entry.machine != os.uname().nodename and (entry.exit_code is None or entry.cluster_env_steps > 0)


class JobSupervisor:
    """Runs and restarts the node ``rank`` inside its Slurm job. A stopping node gets ``checkpoint_s`` to checkpoint."""

    def __init__(self, run: Path, rank: int, checkpoint_s: float, slurm: SlurmClient) -> None:
        self._slurm = slurm
        self._run = run
        self._rank = rank
        self._node = node_path(run, node_name(rank))
        self._checkpoint_s = checkpoint_s
        self._id = os.environ["SLURM_JOB_ID"]
        self._restarts = int(os.environ.get("SLURM_RESTART_COUNT", "0"))
        self._machine = os.environ.get("SLURMD_NODENAME", "")
        self._rendezvous = Rendezvous(run)
        self._history = read_history(run, rank)
        self._signals: list[int] = []
        self._ask_at = 0.0
        self._leave_at = math.inf
        self._is_leaving = False  # whether the job has to end now, for its time limit or a signal
        self._comes_back = True
        self._is_requeued = False
        self._has_warned = False
        self._problem = ""  # the reason why the job isn't requeued although it should be

    def run(self) -> int:
        """Runs the node until the job ends permanently or is requeued, and returns the exit status."""
        for number in ending_signals():
            signal.signal(number, lambda received, frame: self._signals.append(received))
        failures = 0
        while True:
            try:
                return self._supervise()
            except OSError as error:  # A shared file system may show a file late, and its server may restart.
                failures += 1
                is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                if is_full or self._signals or failures * RETRY_S > VISIBLE_S:
                    return self._end(ExitCode.USAGE, str(unwritable(self._run, error)))
                time.sleep(RETRY_S)
            except Error as error:
                return self._end(error.exit_code, str(error))

    def _supervise(self) -> int:
        history = self._history
        history.job = self._id
        history.exit_code = None
        history.memory_mb = (allocated_bytes() or 0) // 2**20
        while self._comes_back:
            entry = self._rendezvous.newest(self._rank)
            furthest = max(history.furthest, entry.cluster_env_steps if entry else 0)
            # A start that only repeats lost env_steps doesn't raise the cluster's count.
            made_progress = entry is not None and entry.env_steps > 0 and furthest > history.furthest
            restart = plan_restart(
                history.attempts, made_progress=made_progress, crashed_after_s=history.crashed_after_s
            )
            if restart is None:
                return self._give_up(ExitCode.UNEXPECTED, _describe_failures(history))
            if history.attempts and not restart.failures:
                history.moves = 0
            self._pause(restart.pause_s)
            if self._is_leaving:
                break
            variables = {**os.environ, **snapshot_variables(self._run), FOLLOWED_VARIABLE: "1"}
            history.attempts = restart.failures + 1
            history.furthest = furthest
            history.crashed_after_s = None
            history.last_end = ""
            history.lacked_memory = False
            self._save()
            logs = [GrowingFile(job_file(self._run, self._rank, ".out")), GrowingFile(self._node / "log.txt")]
            started_at = time.monotonic()
            earlier_facts = read_process_facts(self._node)
            exit_code = self._run_node(variables)
            if exit_code == ExitCode.DUPLICATE:  # The files belong to a newer job now.
                return exit_code
            end = self._describe_end(exit_code, logs)
            listing = self._rendezvous.listing()
            if listing.is_finished() and exit_code not in FINAL_CODES:
                return self._finish(exit_code if exit_code in FINISHED_CODES else ExitCode.FINISHED)
            if exit_code == ExitCode.NETWORK and self._is_port_taken():
                if history.moves < MOVES_MAX:
                    return self._move(f"The node {end}.")
                return self._end(exit_code, f"{end}. With --exclusive in --slurm, each job has its own machine.")
            if (entry := self._rendezvous.newest(self._rank)) and self._is_own(entry) and listing.must_stop(entry):
                history.is_stopped = True  # ``zpala stop`` couldn't reach the job through Slurm.
                return self._end(ExitCode.STOPPED, self._problem)
            if exit_code in FINAL_CODES:
                return self._end(exit_code, f"{end}.")
            if exit_code == ExitCode.USAGE:
                return self._give_up(exit_code, f"{end}.")
            if (facts := read_process_facts(self._node)) and facts != earlier_facts:
                history.lacked_memory = facts.reason is EndReason.MEMORY
            self._record_crash(end, time.monotonic() - started_at)
        return self._requeue() if self._comes_back else self._end(ExitCode.STOPPED, self._problem)

    def _give_up(self, exit_code: int, problem: str) -> int:
        """Ends the job of a failing node, or requeues it once on another machine if its machine may be the cause.

        A faulty machine would otherwise fail one job after another.
        """
        starts = self._rendezvous.listing().starts
        entries = [self._rendezvous.read(rank, start) for rank, start in starts.items()]
        if self._history.moves or not any(map(_works_elsewhere, filter(None, entries))):
            return self._end(exit_code, problem)
        return self._move(problem)

    def _move(self, problem: str) -> int:
        self._say(f"{problem} The job leaves {self._machine} for another machine", logging.WARNING)
        self._history.moves += 1
        self._history.attempts = 0
        status = self._requeue(problem)
        with suppress(Error):
            self._slurm.exclude_machine(self._id, self._machine)
        return status

    def _is_port_taken(self) -> bool:
        node = tomllib.loads((self._run / "config.toml").read_text(encoding="utf-8")).get("node", {})
        return is_port_taken(node.get("listen"), node.get("probe_port"))

    def _is_own(self, entry: RendezvousEntry) -> bool:
        return (entry.job, entry.restarts) == (self._id, self._restarts)

    def _run_node(self, variables: dict[str, str]) -> int:
        name = node_name(self._rank)
        command = [sys.executable, "-P", "-m", "zpala", "node", str(self._run / "config.toml")]
        command += ["--peers", f"dir:{self._run}", "--name", name]
        self._say(f"job {self._id} {STARTS} {os.uname().nodename}")
        # The node's stdout is discarded: its rows are in metrics.jsonl, and its log is in log.txt.
        with subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as node:
            limit_output(job_file(self._run, self._rank, ".out"), node.poll)
            kill_at = None
            while node.poll() is None:
                self._poll()
                if self._is_leaving and kill_at is None:
                    node.terminate()
                    kill_at = time.monotonic() + self._checkpoint_s
                if kill_at is not None and time.monotonic() > kill_at:
                    node.kill()
        exit_code = node.returncode if node.returncode >= 0 else 128 - node.returncode
        entry = self._rendezvous.newest(self._rank)
        if entry is not None and self._is_own(entry) and entry.exit_code is None:
            # The other nodes needn't wait for it.
            self._rendezvous.write(entry.model_copy(update={"answers": False, "exit_code": exit_code}))
        return exit_code

    def _describe_end(self, exit_code: int, logs: Sequence[GrowingFile]) -> str:
        """Describes how the node has ended: its exit status, and the last error among the new lines of ``logs``."""
        lines = [parse_log_line(text, 0) for file in logs for text in file.take_lines()]
        errors = [
            line.text.removeprefix("zpala: ")
            for line in lines
            if line.level >= logging.ERROR or line.text.startswith("zpala: ")
        ]
        reason = errors[-1] if errors else describe_status(exit_code)
        return f"ended with exit status {exit_code}: {reason.rstrip('.')}"

    def _record_crash(self, end: str, lifetime_s: float) -> None:
        """Records the node's exit, which ``end`` describes, as a crash, unless the job is being stopped or requeued."""
        self._pause(RESTART_S)
        if not self._is_leaving:
            self._history.last_end = end
            self._history.crashed_after_s = lifetime_s
            self._say(f"the node {end}", logging.WARNING)

    def _pause(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self._is_leaving:
            self._poll()

    def _poll(self) -> None:
        """Waits briefly, and then acts on signals and on the time limit."""
        time.sleep(0.2)
        if self._signals:
            is_stopped = self._signals.pop(0) == signal.SIGINT
            if self._is_requeued and not is_stopped:  # Slurm's signal arrives again through the script.
                return
            self._history.is_stopped |= is_stopped
            job = None if is_stopped else self._job() or self._job()
            if job is None and not is_stopped:
                self._problem = "Slurm has not said why it ended the job. Repeat the command."
            self._comes_back = self._comes_back and job is not None and not is_cancelled(job)
            self._leave("was interrupted by Slurm")
            if self._comes_back and job is not None and not job.is_running:
                with suppress(Error):  # Slurm will soon kill this program.
                    self._call_requeue()
        if not self._is_leaving:
            self._watch_time_limit()

    def _watch_time_limit(self) -> None:
        """Begins to stop the node shortly before the job's time limit, which it queries periodically.

        It doesn't query in the last ``LIMIT_S`` before that stop, because a busy Slurm controller could delay it.
        """
        now = time.monotonic()
        if now >= self._leave_at:
            self._leave("met the job's time limit too early. Give the jobs more time with -t")
        elif self._ask_at <= now < self._leave_at - LIMIT_S:
            job = self._job()
            self._ask_at = time.monotonic() + (RETRY_S if job is None else ASK_S)
            if job is None:
                return
            self._leave_at = math.inf
            if job.limit_s is not None:
                self._leave_at = now + job.left_s - lead_s(self._node, self._checkpoint_s, job.limit_s)

    def _leave(self, reason: str) -> None:
        if not self._is_leaving:
            self._is_leaving = True
            self._history.last_end = reason

    def _job(self) -> Job | None:
        try:
            return next(iter(self._slurm.jobs(f"--jobs={self._id}")), None)
        except Error as error:
            if not (isinstance(error, SlurmUnanswered) or self._has_warned):
                self._has_warned = True
                self._say(
                    f"the job can't ask Slurm, so it may not be requeued at its time limit: {error}", logging.WARNING
                )
            return None

    def _requeue(self, problem: str = "") -> int:
        self._save()
        self._say("the job goes back into the queue")
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The requeue's SIGTERM must not kill Slurm's commands.
        deadline = time.monotonic() + REQUEUE_S
        while signal.SIGINT not in self._signals:
            try:
                self._call_requeue()
            except Error as error:
                is_refused = "disabled" in str(error) or "denied" in str(error)
                is_silent = isinstance(error, NetworkError) and not is_refused
                if is_silent and time.monotonic() < deadline:
                    time.sleep(RETRY_S)
                    continue
                refusal = f"Slurm doesn't requeue the job ({error}). To continue, repeat the command"
                return self._end(ExitCode.STOPPED, f"{problem} {refusal}.".lstrip())
            return ExitCode.STOPPED
        return self._end(ExitCode.STOPPED)

    def _call_requeue(self) -> None:
        try:
            if not self._is_requeued:
                self._slurm.call("scontrol", "requeue", self._id)
        except Error as error:
            if "pending" not in str(error):  # Otherwise Slurm itself has requeued the job.
                raise
        self._is_requeued = True

    def _finish(self, exit_code: int) -> int:
        """Cancels the pending jobs of the finished run, and ends this job.

        Errors of Slurm are ignored, because a job that isn't cancelled finds the run finished, and ends at once.
        """
        with suppress(Error):
            jobs = RunJobCache(self._run, self._slurm).all_jobs()
            if waiting := [job.id for job in jobs if not (job.is_running or job.has_ended)]:
                self._slurm.call("scancel", *waiting)
        return self._end(exit_code)

    def _end(self, exit_code: int, problem: str = "") -> int:
        self._history.job = self._id
        self._history.exit_code = int(exit_code)
        self._history.problem = problem
        try:
            self._save()
            level = logging.INFO  # A launcher shows the problem from the job history.
        except OSError:
            level = logging.ERROR
        self._say(problem or f"the job ends with exit status {exit_code}", level)
        return exit_code

    def _save(self) -> None:
        write_history(self._run, self._rank, self._history)

    def _say(self, text: str, level: int = logging.INFO) -> None:
        """Prints a line into the job's output, in the format of log.txt."""
        print_error(format_log_line(LogLine(level, text)))


def main(run: str, rank: str, checkpoint_s: str, *exported: str) -> int:
    """Supervises the node ``rank`` inside its Slurm job. ``exported`` names the environment variables of --export."""
    slurm: SlurmClient
    try:
        slurm = BatchScriptSlurmClient()
        slurm.import_variables([*JOB_VARIABLES, *exported])
    except Error as error:
        slurm = SlurmClient.of_this_shell()  # Outside a container, the job can call Slurm itself.
        if "SLURM_JOB_ID" not in os.environ or not shutil.which("scontrol"):
            write_history(Path(run), int(rank), JobRestartState(exit_code=error.exit_code, problem=str(error)))
            return error.exit_code
    return JobSupervisor(Path(run), int(rank), float(checkpoint_s), slurm).run()


if __name__ == "__main__":
    with written_by_owner():
        sys.exit(main(*sys.argv[1:]))
