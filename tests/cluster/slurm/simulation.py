"""Launches, watches and stops runs on a simulated Slurm, and checks the launcher's guarantees.

    python -m tests.cluster.slurm.simulation --seeds 2000

Every command of Slurm may fail, hang, have its effect minutes later, or succeed without saying so. The launcher is
killed between any two commands. Some commands are given on the login machine of another cluster. The submission,
the backend of a node and the reconciler are the real ones, and so are the files of the run directory.
"""

import argparse
import logging
import random
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import patch

from tests.cluster.simulation import require
from zpala.cluster import reconciler
from zpala.cluster.action_executor import try_observe
from zpala.cluster.reconciler import DesiredState, Goal, LauncherAction, ObservedState
from zpala.cluster.slurm import commands, rendezvous_backends, submission
from zpala.cluster.slurm.commands import CLUSTER_FILE, LIMIT_S, SlurmClient, job_file
from zpala.cluster.slurm.job import JobRestartState
from zpala.cluster.stop import _outcome
from zpala.errors import Error, ExitCode, SlurmUnanswered
from zpala.runs.progress import DisplayState
from zpala.runs.rendezvous import BEAT_S, Rendezvous, RendezvousEntry, hosts_of

MODULES = {"commands": commands, "node": rendezvous_backends, "submission": submission}
FAULTS = ("lost request", "lost answer", "late effect", "outage", "killed launcher", "other login machine", "job limit")
HOME = "home"  # the cluster that gets the jobs
NODES = 2
COMMANDS = 5
FORGET_S = 300.0
TIMED_OUT = "error: Socket timed out on send/recv operation"

Answer = tuple[int, str, str]  # exit status, stdout and stderr


class Killed(BaseException):
    """The user's command gets SIGKILL."""


@dataclass
class SimulatedJob:
    id: str
    run: Path
    rank: int
    launch: int  # the number of the command that has submitted it, which stands for its options
    state: str = "PENDING"
    is_held: bool = True
    changes_at: float = 0.0
    next_state: str = "PENDING"  # its state after COMPLETING
    entry: RendezvousEntry | None = None
    beat_at: float = 0.0

    @property
    def lives(self) -> bool:
        return self.state in ("PENDING", "RUNNING") or (self.state, self.next_state) == ("COMPLETING", "PENDING")

    @property
    def trains(self) -> bool:
        """Whether it runs its node, or will do so without a further command."""
        return self.lives and not self.is_held


class World:
    """A cluster with its clock, which also stands for the module ``time``."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.jobs: dict[str, SimulatedJob] = {}
        self.counts = Counter[str]()
        self.fault_rate = self.random.choice((0.05, 0.2, 0.4))
        self.job_limit = self.random.choice((3, 100, 100))
        self.launch = 0
        self.forgotten: set[tuple[Path, int]] = set()  # the runs and launches that are said to have left no job
        self._late: list[tuple[float, Callable[[], object]]] = []
        self._down_until = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        due = [effect for at, effect in self._late if at <= self.now]
        self._late = [(at, effect) for at, effect in self._late if at > self.now]
        for effect in due:
            effect()
        for job in self.jobs.values():
            self._advance(job)
            require(not (job.lives and (job.run, job.launch) in self.forgotten), "no job is left that nobody knows of")
        training = Counter((job.run, job.rank) for job in self.jobs.values() if job.trains)
        require(max(training.values(), default=0) <= 1, "a node never has two jobs")

    def execute(self, cluster: str, command: Sequence[str]) -> Answer:
        self.sleep(self.random.uniform(0.05, 1.0))
        effect = partial(self._perform, cluster, self.launch, command)
        fault = self.random.choice(FAULTS[:5]) if self.random.random() < self.fault_rate else ""
        if fault in ("outage", "killed launcher") and self.random.random() < 0.7:
            fault = ""
        self.counts[fault] += 1
        if fault == "killed launcher":
            self._late.append((self.now + self.random.uniform(0, 20), effect))
            raise Killed
        if fault == "outage":
            self._down_until = self.now + self.random.choice((30, 400))
        if self.now < self._down_until:
            return 1, "", "error: Unable to contact slurm controller (connect failure)"
        if not fault:
            return effect()
        if fault == "lost answer":
            effect()
        elif fault == "late effect":
            self._late.append((self.now + self.random.uniform(0, 400), effect))
        if self.random.random() < 0.2:
            self.sleep(LIMIT_S)
            raise SlurmUnanswered(f"{command[0]} has not answered.")
        return 1, "", TIMED_OUT

    def _perform(self, cluster: str, launch: int, command: Sequence[str]) -> Answer:
        jobs = self.jobs if cluster == HOME else {}
        match command:
            case ["scontrol", "show", "config"]:
                return 0, f"ClusterName             = {cluster}\n", ""
            case ["squeue", *_]:
                listed = [job for job in jobs.values() if job.lives or self.now < job.changes_at + FORGET_S]
                return 0, "".join(map(self._line, listed)), ""
            case ["sbatch", option, script]:
                if sum(job.lives for job in jobs.values()) >= self.job_limit:
                    self.counts["job limit"] += 1
                    return 1, "", "sbatch: error: QOSMaxSubmitJobPerUserLimit"
                if option == "--test-only":
                    return 0, "", ""
                file = Path(script)
                job = SimulatedJob(str(len(jobs) + 1), file.parents[1], int(file.stem[1:]), launch)
                jobs[job.id] = job
                return 0, f"Submitted batch job {job.id}\n", ""
            case ["scontrol", "release", ids]:
                for job in map(jobs.__getitem__, ids.split(",")):
                    require(job.launch == launch, "a job starts only with the options of the command that releases it")
                    if job.is_held and job.lives:
                        job.is_held = False
                        job.changes_at = self.now + self.random.choice((1, 20, 2000))
            case ["scancel", *words]:
                for job in [jobs[word] for word in words if word in jobs]:
                    if job.state == "RUNNING":
                        self._leave(job, "CANCELLED")
                    elif job.lives and "--state=RUNNING" not in words:
                        job.state = "CANCELLED"
                        job.changes_at = self.now
        return 0, "", ""

    def _line(self, job: SimulatedJob) -> str:
        reason = "JobHeldUser" if job.is_held else "None"
        files = [str(job_file(job.run, job.rank, suffix)) for suffix in (".sh", ".out")]
        return "\t".join([job.id, job.state, reason, "machine", "1", "0", "N/A", "1:00:00", "1:00:00", *files, "\n"])

    def _advance(self, job: SimulatedJob) -> None:
        if job.is_held or not (job.lives or job.state == "COMPLETING"):
            return
        rendezvous = Rendezvous(job.run)
        if job.state == "COMPLETING" and self.now >= job.changes_at:
            job.state = job.next_state
            job.changes_at = self.now + (120.0 if job.lives else 0.0)
        elif job.state == "PENDING" and self.now >= job.changes_at:
            job.state = "RUNNING"
            job.changes_at = self.now + self.random.choice((100, 3000))
            start = rendezvous.listing().starts.get(job.rank, 0) + 1
            facts: Any = {"key": 64 * "0", "addresses": ["10.0.0.1"], "port": 1, "machine": "machine", "job": job.id}
            job.entry = RendezvousEntry(rank=job.rank, start=start, arrival=0, **facts)
            rendezvous.create(job.entry)
            job_file(job.run, job.rank, ".json").write_text(JobRestartState(job=job.id).model_dump_json())
        elif job.state == "RUNNING" and job.entry is not None and self.now >= job.beat_at:
            job.beat_at = self.now + BEAT_S
            job.entry = job.entry.model_copy(update={"beat": job.entry.beat + 1})
            rendezvous.write(job.entry)
            if rendezvous.listing().must_stop(job.entry):
                self.counts["stop without Slurm"] += 1
                self._leave(job, "FAILED")
            elif self.now >= job.changes_at:  # It has met its time limit.
                self._leave(job, "PENDING")

    def _leave(self, job: SimulatedJob, next_state: str) -> None:
        assert job.entry is not None
        job.state = "COMPLETING"
        job.next_state = next_state
        job.changes_at = self.now + 2.0
        Rendezvous(job.run).write(job.entry.model_copy(update={"exit_code": ExitCode.STOPPED}))
        if not job.lives:
            history = JobRestartState(job=job.id, exit_code=ExitCode.STOPPED)
            job_file(job.run, job.rank, ".json").write_text(history.model_dump_json())


class SimulatedSlurm(SlurmClient):
    def __init__(self, world: World, cluster: str) -> None:
        super().__init__()
        self._world = world
        self._cluster = cluster

    def _execute(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(command, *self._world.execute(self._cluster, command))


class User:
    """Gives commands for the ``runs``, and checks what they say. ``modules`` may replace some of ``MODULES``."""

    def __init__(self, world: World, runs: Sequence[Path], modules: dict[str, ModuleType]) -> None:
        self._world = world
        self._runs = runs
        self._modules = modules

    def launch(self, cluster: str) -> None:
        world = self._world
        world.launch += 1
        stale = [job for job in world.jobs.values() if job.is_held and job.lives]
        submissions = [self._modules["submission"].Submission(run, self._queue(run, cluster)) for run in self._runs]
        try:
            for submitting in submissions:
                submitting.find_existing(NODES, NODES)
            if cluster != HOME:
                require(not any(job.trains for job in world.jobs.values()), "a run moves only if it has no jobs")
                return
            for rank in range(NODES):
                for submitting in submissions:
                    if rank not in submitting.existing:
                        submitting.submit(rank, [str(job_file(submitting.run, rank, ".sh"))])
            for submitting in submissions:
                submitting.confirm()
            for submitting in submissions:
                for rank in submitting.ids:
                    job_file(submitting.run, rank, ".json").unlink(missing_ok=True)
            self._modules["submission"].release_all(submissions)
        except Error as error:
            world.counts["failed launch"] += 1
            for submitting in submissions:
                self._check_failure(submitting, str(error))
        else:
            world.counts["launch"] += 1
            require(not any(job.is_held and job.lives for job in stale), "held jobs of earlier attempts are cancelled")
            for submitting in submissions:
                require(not any(world.jobs[number].is_held for number in submitting.ids.values()), "all jobs start")

    def status(self, cluster: str) -> None:
        for run in self._runs:
            for backend in self._backends(run, cluster):
                state = try_observe(backend).state
                self._world.counts[f"state {state}"] += 1
                if state in (DisplayState.STOPPED, DisplayState.FAILED, DisplayState.NOT_STARTED):
                    self._require_no_job(run, backend.host.rank)

    def stop(self, cluster: str) -> None:
        """Drives the reconciler as ``zpala stop`` does, but with one node after another instead of threads."""
        world = self._world
        for run in self._runs:
            rendezvous_backends = self._backends(run, cluster)
            nodes = [
                reconciler.track_node(backend.host.rank, try_observe(backend), world.now)
                for backend in rendezvous_backends
            ]
            desired = DesiredState(Goal.STOP, world.now, 60.0, kills=False)
            while (actions := reconciler.reconcile(desired, ObservedState(world.now, nodes, True))) != [
                LauncherAction.FINISH
            ]:
                for action in actions:
                    assert not isinstance(action, LauncherAction)
                    error = None
                    try:
                        rendezvous_backends[action.rank].perform(action)
                    except Error as raised:
                        error = raised
                    nodes[action.rank] = reconciler.after_action(nodes[action.rank], action, error, world.now)
                world.sleep(3.0)
                nodes = [
                    reconciler.after_status(seen, try_observe(rendezvous_backends[seen.rank]), world.now)
                    for seen in nodes
                ]
            for seen in nodes:
                if _outcome(seen, had_finished=False)[1]:
                    self._require_no_job(run, seen.rank)

    def _check_failure(self, failed: Any, message: str) -> None:
        world = self._world
        own = [job for job in world.jobs.values() if (job.run, job.launch) == (failed.run, world.launch)]
        if failed.may_have_started:
            world.counts["failed release"] += 1
            is_sure = f"{failed.run} has started" in message
            require(is_sure or f"{failed.run} may have started" in message, "the error says which runs have started")
            require(not (is_sure and any(world.jobs[number].is_held for number in failed.ids.values())), "it is right")
            return
        require(all(job.is_held for job in own), "after any other error, no job starts")
        if failed.withdraw():
            world.forgotten.add((failed.run, world.launch))

    def _require_no_job(self, run: Path, rank: int) -> None:
        jobs = [job for job in self._world.jobs.values() if (job.run, job.rank) == (run, rank)]
        require(not any(job.trains for job in jobs), "no node is called stopped while it has a job")

    def _queue(self, run: Path, cluster: str) -> Any:
        return self._modules["commands"].RunJobCache(run, SimulatedSlurm(self._world, cluster))

    def _backends(self, run: Path, cluster: str) -> list[Any]:
        queue = self._queue(run, cluster)
        return [self._modules["node"].SlurmBackend(run, host, queue) for host in hosts_of((), NODES)]


def simulate(seed: int, **mutants: ModuleType) -> Counter[str]:
    """Raises Violation if a guarantee doesn't hold, and otherwise returns how often each event has happened."""
    world = World(seed)
    modules = MODULES | mutants
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        for module in (*MODULES.values(), *mutants.values()):
            stack.enter_context(patch.object(module, "time", world))
        logging.disable(logging.WARNING)
        stack.callback(logging.disable, logging.NOTSET)
        runs = [folder / f"seed-{number}" for number in range(world.random.randint(1, 2))]
        for run in runs:
            (run / "rendezvous").mkdir(parents=True)
            (run / "slurm").mkdir()
            (run / CLUSTER_FILE).write_text(HOME)
        user = User(world, runs, modules)
        for command in [user.launch, *world.random.choices([user.launch, user.status, user.stop], k=COMMANDS)]:
            is_elsewhere = bool(world.jobs) and world.random.random() < 0.25
            world.counts["other login machine"] += is_elsewhere
            with suppress(Killed):
                command("other" if is_elsewhere else HOME)
            world.sleep(world.random.choice((0.0, 10.0, 500.0)))
        world.fault_rate = 0.0
        world.sleep(1000.0)
        user.stop(HOME)
        require(not any(job.lives for job in world.jobs.values()), "once Slurm answers, zpala stop ends every job")
    return world.counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=2000)
    parser.add_argument("--first-seed", type=int, default=0)
    options = parser.parse_args()
    counts = Counter[str]()
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        try:
            counts += simulate(seed)
        except AssertionError as violation:
            violation.add_note(f"seed {seed}")
            raise
    print(f"no violation in {options.seeds} seeds:", *(f"{name} {count}," for name, count in counts.items() if name))


if __name__ == "__main__":
    main()
