"""A launch on Slurm: submits the jobs of a run or finds them again, and watches them.

The jobs are submitted on hold, and released when Slurm has accepted all of them and the run is
frozen. So a refusal leaves nothing behind, and changes nothing in a run that exists.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import shutil
import stat
import sys
import time
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from zpala.cluster.launch_display import Display
from zpala.cluster.limits import checkpoint_limit_s, stop_limit_s
from zpala.cluster.loop import Loop, sight
from zpala.cluster.machines import changed_settings, check_changes
from zpala.cluster.plan import Machines, find_plan, new_plan
from zpala.cluster.reconciler import Goal, Wanted
from zpala.cluster.slurm.commands import FOLDER, LIMIT_S, Job, Queue, call, job_file, stop_job
from zpala.cluster.slurm.node import SlurmNode
from zpala.cluster.watch import Watch
from zpala.errors import ConfigError, Error, NetworkError, RunDirectoryError
from zpala.node.resume import Command
from zpala.runs.directory import RUNS, UNFETCHED, unwritable, write_atomically, write_run_files
from zpala.runs.frozen import freeze, protect
from zpala.runs.meeting import Meeting, RunFacts, hosts_of, node_name, open_meeting
from zpala.runs.record import add_revision, newest_record

# zpala couldn't find or release the jobs with these options of sbatch.
_REFUSED_OPTIONS = {
    "-a|--array": "Use -n for the number of nodes, and --seeds for several runs",
    "-M|--clusters?": "Set the variable SLURM_CLUSTERS, so that all commands of Slurm use it",
    "-W|--wait|--wrap|--test-only": "Leave it out. --dry-run prints the script",
}

_log = logging.getLogger(__name__)


def sbatch_options(text: str) -> list[str]:
    """Splits the value of ``--slurm`` as a shell does. Raises ConfigError if it can't be used."""
    try:
        options = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"--slurm {text}: {error}. Write the options as for sbatch.") from None
    for option in options:
        name = option.partition("=")[0] if option.startswith("--") else option[:2]
        for pattern, advice in _REFUSED_OPTIONS.items():
            if re.fullmatch(pattern, name):
                raise ConfigError(f"--slurm: zpala can't use {name}. {advice}.")
    return options


class SlurmRun:
    """Runs ``command`` as Slurm jobs, in the locked directory ``run``.

    Call ``submit`` for every rank, then ``release``, then ``watch``. Before ``release``, ``close``
    cancels the new jobs, and deletes the directory of a new run.
    """

    def __init__(self, command: Command, run: Path, machines: Machines, display: Display) -> None:
        self.display = display
        self._command = command
        self._run = run
        self._machines = machines
        self._is_new = os.listdir(run) == ["hosts.txt"]
        self._queue = Queue(run)
        self._submitted: set[int] = set()
        self._attaches = False
        self._is_released = False

    def open(self) -> None:
        """Finds the run's jobs, and decides whether the command returns to them or starts anew."""
        run = self._run
        machines = self._machines
        with suppress(OSError):  # ``open_meeting`` says so if it belongs to another user.
            run.chmod(stat.S_IMODE(run.stat().st_mode) & ~0o022)
        self._facts = RunFacts(open_meeting(run).id, len(self.display.nodes))
        plan = find_plan(run) or new_plan(run, remote=True).model_copy(update={"id": self._facts.id})
        if machines.slurm is None and plan.slurm is None:
            raise ConfigError(f"{run}: give the options of its jobs with --slurm.")
        earlier_options = plan.slurm
        plan.take_options(machines)
        self._plan = plan
        self._alive = {} if machines.dry_run and self._is_new else self._lasting_jobs()
        if self._alive and earlier_options not in (None, plan.slurm):
            text = "the jobs that exist keep their options (%s). To change them, stop the run first"
            _log.warning(text, earlier_options)
        before = newest_record(run)
        changes = "" if before is None else changed_settings(before, self._command.record)
        self._is_finished = not changes and Meeting(run).listing().is_finished()
        self._attaches = before is not None and (bool(self._alive) or self._is_finished)
        if before is not None:
            check_changes(run, changes, before, self._command.record, attaches=self._attaches)

    def _lasting_jobs(self) -> dict[int, Job]:
        """Returns the jobs by rank, once it is known whether those that are ending come back."""
        deadline = time.monotonic() + LIMIT_S
        while True:
            jobs = self._queue.living()
            if not any(job.is_ending for job in jobs.values()) or time.monotonic() > deadline:
                return jobs
            time.sleep(1.0)

    def script(self, rank: int) -> str:
        plan = self._plan
        config = self._command.config
        output = str(job_file(self._run, rank, ".out")).replace("%", "%%")
        checkpoint_s = checkpoint_limit_s(config)
        job = ["-P", "-m", "zpala.cluster.slurm.job", self._run.resolve(), rank, checkpoint_s]
        python = os.path.expanduser(plan.python or sys.executable)
        lines = [
            # The command "module" may exist only in a login shell.
            "#!/bin/bash -l" if plan.setup else "#!/bin/bash",
            f"#SBATCH --job-name=zpala-s{config.run.seed}-{node_name(rank)}",
            f"#SBATCH --output={shlex.quote(output)}",
            "#SBATCH --open-mode=append",
            "#SBATCH --requeue",
            *([f"#SBATCH {plan.slurm}"] if self._machines.dry_run and plan.slurm else []),
            f"cd {shlex.quote(str(plan.cwd if self._attaches else Path.cwd()))} || exit",
            *([f"{{ {plan.setup}\n}} || exit"] if plan.setup else []),
            f"exec {shlex.join(map(str, [python, *job]))}",
        ]
        return "\n".join(lines) + "\n"

    def submit(self, rank: int) -> None:
        """Submits the job of the node ``rank`` on hold, unless it has one or the run is over."""
        if rank in self._alive or self._is_finished or self._machines.dry_run:
            return
        script = job_file(self._run, rank, ".sh")
        options = sbatch_options(self._plan.slurm or "")
        self._submitted.add(rank)
        try:
            script.parent.mkdir(0o755, exist_ok=True)
            script.touch(0o600)  # The line of --setup may hold a secret.
            script.write_text(self.script(rank), encoding="utf-8")
            arguments = (*options, str(script))
            if len(self._submitted) == 1:  # Slurm doesn't check whether a machine fits a held job.
                call("sbatch", "--test-only", *arguments)
            _, notices = call("sbatch", "--hold", *arguments, variables=self._plan.variables)
        except OSError as error:
            raise unwritable(self._run, error) from None
        except NetworkError as refusal:
            raise ConfigError(
                f"sbatch has refused the job of {node_name(rank)}, so none was started:\n{refusal}"
            ) from None
        finally:
            with suppress(OSError):
                script.unlink()  # Slurm has its own copy.
        self.display.note(node_name(rank), notices)

    def release(self) -> None:
        """Freezes the run unless it is under way, lets its jobs start, and stops surplus ones."""
        try:
            if self._is_new or not self._machines.dry_run:
                self._save()
        except OSError as error:
            raise unwritable(self._run, error) from None
        if self._machines.dry_run:
            self._is_released = True
            return
        self._queue.forget()
        jobs = self._queue.living()
        if missing := sorted(self._submitted - jobs.keys()):
            raise ConfigError(
                f"squeue doesn't list a job for {node_name(missing[0])}. --slurm may hold only "
                "options of sbatch, and no script."
            )
        held = [job.id for job in jobs.values() if job.reason == "JobHeldUser"]
        if held:
            call("scontrol", "release", ",".join(held))
        self._is_released = True
        for rank in filter(lambda rank: rank >= self._facts.nodes, jobs):
            stop_job(jobs[rank], Meeting(self._run).newest(rank))
        self._queue.forget()
        if not all(job.may_requeue for job in jobs.values()):
            _log.warning("Slurm will not requeue these jobs. After their end, repeat the command")

    def watch(self, goal: Goal) -> tuple[int, Goal]:
        """Follows the jobs, and returns the exit status with the goal that signals have left."""
        nodes = [SlurmNode(self._run, host, self._queue) for host in hosts_of((), self._facts.nodes)]
        wanted = Wanted(goal, time.monotonic(), stop_limit_s(self._command.config), starts=False)
        sightings = list(map(sight, nodes))
        watch = Watch(self._run, nodes, wanted, self.display)
        with self.display, closing(Loop(nodes, sightings)) as loop:
            for rank in self._submitted:
                loop.nodes[rank] = replace(loop.nodes[rank], starts=(wanted.since,))
            self.display.introduce()
            observed = watch.run(loop)
            if not any(node.last.is_alive or node.last.problem for node in observed.nodes):
                with suppress(OSError):
                    (self._run / UNFETCHED).unlink()
            return watch.summarise(observed), watch.wanted.goal if watch.was_signalled else goal

    def close(self) -> None:
        if self._is_released:
            return
        if self._submitted:
            self._cancel_new_jobs()
        if self._is_new:
            with suppress(RunDirectoryError):
                if (plan := find_plan(self._run)) is not None:
                    plan.discard()
            shutil.rmtree(self._run, ignore_errors=True)
            with suppress(OSError):
                if not (RUNS / "latest").exists():
                    (RUNS / "latest").unlink(missing_ok=True)
                RUNS.rmdir()

    def _cancel_new_jobs(self) -> None:
        """Asks Slurm for them, because sbatch may have been interrupted before it told an id."""
        earlier = {job.id for job in self._alive.values()}
        try:
            jobs = [job for job in self._queue.all_jobs() if not job.has_ended]
            if new := [job.id for job in jobs if job.id not in earlier]:
                call("scancel", *new)
        except Error as error:
            _log.warning("jobs of %s may be left on hold; cancel them. %s", self._run, error)

    def _save(self) -> None:
        run = self._run
        plan = self._plan
        command = self._command
        (run / FOLDER).mkdir(0o755, exist_ok=True)
        for rank in self._submitted:  # Its count of fruitless starts begins anew.
            job_file(run, rank, ".json").unlink(missing_ok=True)
        write_atomically(run / "hosts.txt", self._facts.hosts_text)
        write_atomically(run / UNFETCHED, "\n".join(self.display.nodes) + "\n")
        if not self._attaches:
            plan.cwd = Path.cwd()
            freeze(run, add_revision(run, command.record))
            Meeting(run).reopen()
            # The directory may be moved between two launches.
            config_toml = command.config.with_run(directory=None).to_toml()
            write_run_files(run, config_toml=config_toml, hosts_text=self._facts.hosts_text, resume=True)
        protect(run)
        plan.save()
