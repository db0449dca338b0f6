"""Simulates runs whose nodes find each other through a shared folder, as on Slurm. Exit status 1 after a violation.

python -m tests.sim.rendezvous --seeds 2000
python -m tests.sim.rendezvous --seed 7 --seeds 1 --trace    # prints the events of one seed

Files become visible up to a minute late. Jobs start at any time, with the name of a node or in a race for a free rank.
Their processes are killed or preempted, and their machines are lost, frozen, or behind a firewall. A requeued job gets
another machine. The checks are:

* Two processes have the same rank only until the older one can see the newer one, and only if the older one's job was
  requeued.
* All processes that train are in one run: they exchange heartbeats after a limited time, or one of them gives up.
* Only a firewall, or the requeueing of its job, makes a process give up.
* The run ends, no earlier than at its budget, and with no more steps than its faults explain.

A firewall isolates single processes here. The rendezvous doesn't detect two groups that can't reach each other.
"""

import argparse
import itertools
import random
import sys
from collections import Counter
from dataclasses import dataclass

from tests.sim.clock import Clock
from tests.sim.rendezvous_process import CHECKPOINT_S, SAVE_S, STEPS_PER_UPDATE, UPDATE_S, KeyedProxy, Process
from tests.sim.shared_folder import FileServer, Machine
from zpala.config.precedence import load_config
from zpala.errors import ExitCode
from zpala.gossip.hosts import Host
from zpala.gossip.settings import DRAIN_S
from zpala.node.setup.rendezvous_client import POLL_S
from zpala.runs.directory import LaunchInfo, LaunchMethod
from zpala.runs.rendezvous import BEAT_S

FAULTS = ("kill", "preemption", "lost machine", "frozen machine")
KILLED = 137
FAULTS_S = 150.0  # Jobs begin and faults happen within this time.
TRAINING_S = 250.0  # the time that all nodes together need for the budget
LIMIT_S = 3000.0
CHECK_S = 2.0
STEPS_PER_S = STEPS_PER_UPDATE / UPDATE_S


class Violation(AssertionError):
    """A guarantee of the rendezvous was broken."""


@dataclass
class Job:
    """A Slurm job. Without a ``name``, its process takes any free rank."""

    id: str
    name: str | None
    requeues: int = 0


class World:
    """The jobs, machines and file server of one seed. ``trace`` lists its events."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.clock = Clock()
        self.server = FileServer(self.clock)
        self.trace: list[str] = []
        self.counts = Counter[str]()
        self.size = rng.randint(2, 4)
        self.budget = round(self.size * STEPS_PER_S * TRAINING_S)
        self.budget_reached_at: float | None = None
        topology = rng.choice(("full", "ring"))
        dead_s = rng.choice((5.0, 20.0, 20.0, 20.0))  # Frequent heartbeats take most of the simulation's time.
        settings = {"run.total_env_steps": self.budget, "gossip.topology": topology, "gossip.dead_s": dead_s}
        self.config = load_config(None, settings)
        is_launched = rng.random() < 0.5
        launcher = LaunchMethod.SLURM if is_launched else LaunchMethod.DIRECTORY
        self.facts = LaunchInfo(launcher=launcher, id=rng.randbytes(8).hex(), nodes=self.size if is_launched else 0)
        self._cache_s = rng.choice((0.0, 5.0, 30.0, 60.0))  # the longest delay of a file
        self._firewall_share = rng.choice((0.0, 0.0, 0.3))
        self._machines = itertools.count(1)
        self._processes: list[Process] = []
        self._queued = 0
        self._lost_steps_max = 0.0
        spread_s = rng.choice((0.1, 10.0, FAULTS_S))
        for number in range(self.size):
            self._enqueue(Job(str(100 + number), f"n{number}" if is_launched else None), rng.uniform(0, spread_s))
        for _ in range(rng.choice((0, 1, 3, 6))):
            self.clock.later(rng.uniform(0, FAULTS_S), self._inject_fault, None)
        self.clock.later(CHECK_S, self._check, None)

    def run(self) -> Counter[str]:
        """Runs until all jobs have ended, and returns the counts of events. Raises Violation."""
        has_ended = self.clock.run(LIMIT_S, lambda: not self._queued and not self._living())
        self._require(has_ended and self.budget_reached_at is not None, "the run ends at its budget")
        # A process that has no peer learns of the end from the folder.
        end_s = DRAIN_S + SAVE_S + self._cache_s + POLL_S + 2 * UPDATE_S
        allowed = self.budget + self._lost_steps_max + self.size * STEPS_PER_S * end_s
        self._require(self._env_steps() <= allowed, f"the budget is kept: {self._env_steps()} of {self.budget} steps")
        self.counts["race for a rank"] = self.server.collisions
        return self.counts

    # ---- Slurm -------------------------------------------------------------------------------------------------------

    def _enqueue(self, job: Job, delay_s: float, machine: Machine | None = None) -> None:
        self._queued += 1
        self.clock.later(delay_s, self._start, None, job, machine or self._new_machine())

    def _requeue(self, job: Job) -> None:
        job.requeues += 1
        self._enqueue(job, self.rng.choice((1.0, 20.0, 100.0)))

    def _new_machine(self) -> Machine:
        cache_s = self._cache_s * self.rng.choice((0.1, 1.0))
        is_firewalled = self.rng.random() < self._firewall_share
        return Machine(f"10.0.0.{next(self._machines)}", cache_s, self.rng.uniform(0, cache_s), is_firewalled)

    def _start(self, job: Job, machine: Machine) -> None:
        self._queued -= 1
        process = Process(self, job, machine)
        if not process.start():
            return
        for other in self._living():
            is_replaced = other.is_replaced and other.entry.start < process.entry.start
            self._require(other.entry.rank != process.entry.rank or is_replaced, "a rank belongs to one job")
        self._processes.append(process)

    def proxy_at(self, host: Host, source: Machine) -> KeyedProxy | None:
        """Returns the proxy that answers at the address of ``host`` with its key, if ``source`` can reach it."""
        for process in self._living():
            is_host = (process.machine.address, process.entry.port) == (host.address, host.port)
            is_reachable = not (process.paused or process.machine.is_firewalled or source.is_firewalled)
            if is_host and is_reachable and process.entry.key == host.key and process.proxy and process.proxy.is_open:
                return process.proxy
        return None

    def ended(self, process: Process, exit_code: int) -> None:
        """Removes a process that has exited, and requeues its job if it was preempted."""
        process.log(f"exit status {exit_code}")
        process.alive = False
        if process.proxy is not None:
            process.proxy.is_open = False
        self.counts[f"exit status {exit_code}"] += 1
        if exit_code == ExitCode.STOPPED and not process.is_replaced:
            self._requeue(process.job)
        elif exit_code == ExitCode.NETWORK:
            # The peers of a replaced process may reject its key before it sees its successor's entry.
            self._require(self._has_firewall() or process.is_replaced, "only a firewall makes a process give up")
            self._lost_steps_max += process.env_steps  # ``_check`` limits their number.
        elif exit_code == ExitCode.DUPLICATE:
            self._require(process.is_replaced, "only a replaced process is a duplicate")
        else:
            self._require(exit_code in (ExitCode.FINISHED, ExitCode.STOPPED, KILLED), "no process fails")

    # ---- faults ------------------------------------------------------------------------------------------------------

    def _inject_fault(self) -> None:
        victims = [one for one in self._living() if not one.paused and not one.is_replaced]
        if not victims:
            return
        process = self.rng.choice(victims)
        fault = self.rng.choice(FAULTS)
        process.log(fault)
        self.counts[fault] += 1
        # The next process may continue from an older checkpoint. A firewall keeps all steps from the peers.
        self._lost_steps_max += self.size * STEPS_PER_S * (CHECKPOINT_S + self._cache_s)
        if self._has_firewall():
            self._lost_steps_max += process.env_steps
        if fault == "preemption":
            process.stop(ExitCode.STOPPED, "SIGTERM")
        elif fault == "kill":
            if process.job.name is not None:  # The job's supervisor records the end.
                process.client.close(KILLED)
            self.ended(process, KILLED)
            self._enqueue(process.job, self.rng.uniform(2, 30), process.machine)
        elif fault == "lost machine":
            process.alive = False
            self._requeue(process.job)
        else:
            process.paused = True
            self.clock.later(self.rng.uniform(10, 200), self._thaw, None, process)
            self._requeue(process.job)

    def _thaw(self, process: Process) -> None:
        process.log("thawed")
        process.paused = False
        process.awake_since = self.clock.now
        while process.backlog and process.alive:
            process.backlog.pop(0)()

    # ---- checks ------------------------------------------------------------------------------------------------------

    def _living(self) -> list[Process]:
        return [process for process in self._processes if process.alive]

    def _env_steps(self) -> int:
        return sum(process.env_steps for process in self._processes)

    def _has_firewall(self) -> bool:
        return any(process.machine.is_firewalled for process in self._processes)

    def _require(self, condition: bool, guarantee: str) -> None:
        if not condition:
            raise Violation(f"{self.clock.now:.1f}: {guarantee}")

    def budget_reached(self) -> None:
        self._require(self._env_steps() >= self.budget, "the run doesn't end before its budget")
        self.budget_reached_at = self.budget_reached_at or self.clock.now

    def _check(self) -> None:
        self.clock.later(CHECK_S, self._check, None)
        awake = [process for process in self._living() if not process.paused]
        for one, other in itertools.combinations(awake, 2):
            if one.entry.rank == other.entry.rank:
                overlap_s = self.clock.now - max(one.awake_since, other.awake_since)
                self._require(overlap_s <= self._cache_s + POLL_S, f"rank {one.entry.rank} has one process")
        training = [process for process in awake if process.training_since is not None]
        for one, other in itertools.combinations(training, 2):
            self._check_together(one, other)

    def _check_together(self, one: Process, other: Process) -> None:
        """Requires that the two processes have been connected recently, directly or through others."""
        limit_s = 2 * self._cache_s + 4 * BEAT_S  # Each must see the other's entry, and then dial it.
        if one.machine.is_firewalled or other.machine.is_firewalled:
            limit_s += one.client.patience_s + self._cache_s
        since = self.clock.now - limit_s
        # If the process that would give up finds a peer, the other one's wait begins.
        changes = [at for end in (one, other) for at in (end.training_since, end.awake_since, end.first_peer_at)]
        if max(filter(None, changes)) > since:
            return
        group = [one]
        for member in group:
            assert member.proxy is not None
            heard_at = member.proxy.heard_at
            group += [peer for peer in self._processes if peer not in group and heard_at.get(peer.entry.key, 0) > since]
        names = f"{one.entry.file_name} and {other.entry.file_name}"
        self._require(other in group, f"{names} are in one run after {limit_s:g} s")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=50, help="number of seeds")
    parser.add_argument("--trace", action="store_true", help="print the events of each seed")
    options = parser.parse_args()
    counts = Counter[str]()
    failed = 0
    for seed in range(options.seed, options.seed + options.seeds):
        world = World(seed)
        try:
            counts += world.run()
        except Violation as violation:
            failed += 1
            print(f"seed {seed} breaks a guarantee at {violation}", flush=True)
        if options.trace:
            print(*world.trace, sep="\n")
    print(", ".join(f"{event} {count:,}" for event, count in sorted(counts.items())))
    print(f"{options.seeds} seeds, {failed} with violations")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
