"""A launch on Slurm: submits the jobs of a run or reattaches to them, and watches them.

The jobs are submitted on hold. They are released once Slurm has accepted all of them and the code snapshot is written.
So a rejected submission leaves nothing behind, and changes nothing in an existing run.
"""

import logging
import os
import re
import shlex
import shutil
import stat
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from zpala.cluster.action_executor import NodeActionExecutor, try_observe
from zpala.cluster.control_loop import ControlLoop
from zpala.cluster.launch_display import RunProgressDisplay
from zpala.cluster.plan import RemoteOptions, discard_plan, find_plan, new_plan
from zpala.cluster.reconciler import DesiredState, Goal, ObservedNodeStatus, ProcessStage
from zpala.cluster.slurm.commands import CLUSTER_FILE, FOLDER, RunJobCache, SlurmClient, job_file
from zpala.cluster.slurm.rendezvous_backends import SlurmBackend, queue_of
from zpala.cluster.slurm.script import (
    ANNOUNCEMENT,
    preparation_lines,
    program_lines,
    python_command,
    server_lines,
    shell_line,
)
from zpala.cluster.slurm.submission import Submission, sbatch_options
from zpala.cluster.ssh_launch import changed_settings, check_changes
from zpala.cluster.timeouts import checkpoint_limit_s, stop_limit_s
from zpala.errors import ConfigError, SlurmStateUnknown
from zpala.node.setup.run_choice import Invocation
from zpala.runs.code_snapshot import protect, take_snapshot
from zpala.runs.directory import (
    LAUNCH_FILE,
    RUNS,
    UNFETCHED,
    unwritable,
    write_atomically,
    write_facts,
    write_run_files,
    writing,
)
from zpala.runs.manifest import add_revision, newest_manifest
from zpala.runs.rendezvous import Rendezvous, hosts_of, node_name, open_rendezvous

_log = logging.getLogger(__name__)


class SlurmLaunch:
    """Carries out the ``zpala launch`` invocation ``command`` as one Slurm job per node, in the locked ``run``.

    Call ``open``, ``submit`` for every rank, and ``prepare``. Then release the held jobs through ``submission``, and
    call ``watch``. Before that release, ``close`` cancels the new jobs, and deletes the directory of a new run.
    ``check`` is called between retries of Slurm's commands, and may raise to cancel them.
    """

    def __init__(
        self,
        command: Invocation,
        run: Path,
        machines: RemoteOptions,
        display: RunProgressDisplay,
        check: Callable[[], None],
    ) -> None:
        self.display = display
        self._command = command
        self.run = run
        self._machines = machines
        self._is_new = set(os.listdir(run)) == {"hosts.txt", LAUNCH_FILE}
        self._is_kept = False
        self._attaches = False
        self.submission = Submission(run, queue_of(run), check)

    def open(self) -> None:
        """Finds the run's existing Slurm jobs, and decides whether to reattach to them or to start all nodes anew."""
        run = self.run
        machines = self._machines
        with suppress(OSError):  # ``open_rendezvous`` reports a directory that belongs to another user.
            run.chmod(stat.S_IMODE(run.stat().st_mode) & ~0o022)
        earlier_facts = open_rendezvous(run)
        self._facts = self._command.facts.model_copy(update={"id": earlier_facts.id})
        plan = find_plan(run) or new_plan(run, remote=True).model_copy(update={"id": self._facts.id})
        if machines.slurm is None and plan.slurm is None:
            raise ConfigError(f"{run}: give the options of its jobs with --slurm.")
        earlier_options = plan.slurm
        plan.take_options(machines)
        self._plan = plan
        self._options = sbatch_options(plan.slurm or "")
        self._warn_of_options()
        if not self._is_new:
            self.submission.find_existing(earlier_facts.nodes, self._facts.nodes)
        existing = self.submission.existing
        if not (existing or machines.dry_run):
            self._choose_cluster()
        if existing and earlier_options not in (None, plan.slurm):
            text = "the jobs that exist keep their options (%s). To change them, stop the run first"
            _log.warning(text, earlier_options)
        before = newest_manifest(run)
        changes = "" if before is None else changed_settings(before, self._command.manifest)
        self._is_finished = not changes and Rendezvous(run).listing().is_finished()
        self._attaches = before is not None and (bool(existing) or self._is_finished)
        if before is not None:
            check_changes(run, changes, before, self._command.manifest, attaches=self._attaches)

    def _warn_of_options(self) -> None:
        """Warns about options that the jobs ignore, or that they keep from an earlier command."""
        if ignored := ", ".join(self._options.ignored):
            _log.warning("zpala ignores %s in --slurm. The jobs' output is in %s", ignored, self.run / FOLDER)
        machines = self._machines
        options = {"--setup": (machines.setup, self._plan.setup), "--python": (machines.python, self._plan.python)}
        for option, (given, kept) in options.items():
            if kept and given is None and machines.slurm is not None:
                _log.warning("the run keeps the %s of an earlier command. To remove it, add %s ''", option, option)

    def _choose_cluster(self) -> None:
        """Selects the Slurm cluster that ``--slurm`` or environment variables name, or else the run's earlier one."""
        plan = self._plan
        submission = self.submission
        slurm = submission.queue.slurm
        if self._machines.slurm is not None:
            slurm = SlurmClient.of_this_shell(self._options.cluster, plan.site)
        if re.search("^all$|,", slurm.site.get("SLURM_CLUSTERS", "")):
            raise ConfigError("the nodes of a run must be on one cluster. Name it in --slurm: -M NAME.")
        if not self._is_new and slurm.site != submission.queue.slurm.site:
            with suppress(SlurmStateUnknown):  # Held jobs of an earlier attempt would stay on the other cluster.
                submission.confirm()
        plan.site = slurm.site
        name = submission.patiently(slurm.cluster_name)
        with writing(self.run):  # If this process is killed, a later one must find the jobs.
            (self.run / FOLDER).mkdir(0o755, exist_ok=True)
            write_atomically(self.run / CLUSTER_FILE, name)
            (find_plan(self.run) or plan).model_copy(update={"site": plan.site}).save()
        submission.queue = RunJobCache(self.run, slurm)

    def script(self, rank: int) -> str:
        plan = self._plan
        config = self._command.config
        output = str(job_file(self.run, rank, ".out")).replace("%", "%%")
        job = ["-P", "-m", "zpala.cluster.slurm.job", self.run.resolve(), rank, checkpoint_limit_s(config)]
        command = [*python_command(plan.python or sys.executable), *job, *plan.variables]
        options = ["--export=ALL", *self._options.arguments]
        if self._options.cluster:
            options += ["-M", self._options.cluster]
        lines = [
            shell_line(plan.setup),
            f"#SBATCH --job-name=zpala-s{config.run.seed}-{node_name(rank)}",
            f"#SBATCH --output={shlex.quote(output)}",
            "#SBATCH --open-mode=append",
            "#SBATCH --requeue",
            *([f"#SBATCH {shlex.join(options)}"] if self._machines.dry_run else []),
            ANNOUNCEMENT,
            f"cd {shlex.quote(str(plan.cwd if self._attaches else Path.cwd()))} || exit",
            *preparation_lines(plan.variables, plan.setup),
            server_lines(),
            program_lines(list(map(str, command))),
        ]
        return "\n".join(lines) + "\n"

    def submit(self, rank: int) -> None:
        """Submits the job of the node ``rank`` on hold, unless the node already has a job or the run has finished."""
        if rank in self.submission.existing or self._is_finished or self._machines.dry_run:
            return
        script = job_file(self.run, rank, ".sh")
        try:
            script.parent.mkdir(0o755, exist_ok=True)
            script.touch(0o600)  # The lines of --setup and --export may hold secrets.
            script.write_text(self.script(rank), encoding="utf-8")
            # The preflight check had this shell's variables, but a site may make sbatch withhold them.
            notices = self.submission.submit(rank, ["--export=ALL", *self._options.arguments, str(script)])
        except OSError as error:
            raise unwritable(self.run, error) from None
        finally:
            with suppress(OSError):
                script.unlink()  # Slurm has its own copy.
        self.display.note(node_name(rank), notices)

    def prepare(self) -> None:
        """Writes the run's bookkeeping files, and its config.toml and code snapshot unless the command reattaches."""
        with writing(self.run):
            if self._is_new or not self._machines.dry_run:
                self._save()
        self._is_kept = self._machines.dry_run

    def stop_surplus_jobs(self) -> None:
        queue = self.submission.queue
        rendezvous = Rendezvous(self.run)
        for rank, job in self.submission.existing.items():
            if rank >= self._facts.nodes:
                self.submission.patiently(partial(queue.slurm.stop_job, job, rendezvous, rendezvous.newest(rank)))
        queue.forget()

    def watch(self, received: list[int]) -> int:
        """Watches the jobs, and returns the exit status. ``received`` collects the POSIX signals to act on."""
        nodes = [SlurmBackend(self.run, host, self.submission.queue) for host in hosts_of((), self._facts.nodes)]
        goal = Goal.DETACH if self._machines.detach else Goal.RUN
        desired = DesiredState(goal, time.monotonic(), stop_limit_s(self._command.config), starts=False)
        observed_statuses = list(map(try_observe, nodes))
        for rank in self.submission.ids.keys() | self.submission.existing.keys():
            if rank < len(nodes) and observed_statuses[rank].problem:  # Its job exists, even if Slurm doesn't answer.
                observed_statuses[rank] = ObservedNodeStatus(ProcessStage.QUEUED)
        watch = ControlLoop(self.run, nodes, desired, self.display, received=received)
        with self.display, closing(NodeActionExecutor(nodes, observed_statuses)) as loop:
            for rank in self.submission.ids:
                loop.nodes[rank] = replace(loop.nodes[rank], starts=(desired.since,))
            self.display.introduce()
            observed = watch.run(loop)
            if not any(node.last.is_alive or node.last.problem for node in observed.nodes):
                with suppress(OSError):
                    (self.run / UNFETCHED).unlink()
            return watch.summarise(observed)

    def close(self) -> None:
        if self._is_kept or self.submission.may_have_started:
            return
        if not self.submission.withdraw():
            _log.warning("Slurm may have held jobs of this attempt. To cancel them: zpala stop %s", self.run)
        elif self._is_new:
            discard_plan(self.run)
            shutil.rmtree(self.run, ignore_errors=True)
            with suppress(OSError):
                if not (RUNS / "latest").exists():
                    (RUNS / "latest").unlink(missing_ok=True)
                RUNS.rmdir()

    def _save(self) -> None:
        run = self.run
        plan = self._plan
        command = self._command
        (run / FOLDER).mkdir(0o755, exist_ok=True)
        for rank in self.submission.ids:  # Its count of failed starts begins anew.
            job_file(run, rank, ".json").unlink(missing_ok=True)
        write_facts(run, self._facts)
        write_atomically(run / UNFETCHED, "\n".join(self.display.nodes) + "\n")
        if not self._attaches:
            plan.cwd = Path.cwd()
            take_snapshot(run, add_revision(run, command.manifest))
            Rendezvous(run).reopen()
            # The directory may be moved between two launches.
            config_toml = command.config.with_run(directory=None).to_toml()
            write_run_files(run, config_toml=config_toml, hosts_text="", resume=True)
        protect(run)
        plan.save()
