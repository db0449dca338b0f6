"""Decides what a launcher does next, as a pure function of the desired state and the observed state.

This module has no I/O, threads or clocks. ``action_executor.py`` performs its actions through one backend per node, and
``tests/cluster/simulation.py`` performs them on simulated machines. Launching, reattaching to a run, ``--detach`` and
``zpala stop`` differ only in ``DesiredState``.

A node on another machine is started in two phases. ``StartNode`` lets it run its preflight check, and ``AllowTraining``
lets it train. So no node trains before all machines have passed. A backend whose nodes need no check goes from
``StartNode`` straight to ``ProcessStage.TRAINING``. On Slurm, each job restarts its own node, so the launcher only
watches and stops the nodes.
"""

import math
import signal
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto

from zpala.cluster.restart_policy import RESTARTS_MAX, plan_restart
from zpala.errors import FINISHED_CODES, Error, ExitCode, NetworkError, NoMachine, SlurmStateUnknown
from zpala.gossip.messages import Status
from zpala.gossip.phases import ENDED, EXITING, LEARNING
from zpala.gossip.settings import DRAIN_S
from zpala.runs.progress import DisplayState

ABSENT_S = 1800.0  # longest wait while no machine of a running node can be reached
ENDING_S = 30.0  # replaces ``ABSENT_S`` once the run is over or stopping; also the longest wait after SIGKILL
REPORT_S = 120.0  # longest wait for further machines' errors, once the launch is certain to fail
APART_S = 120.0  # Two nodes that train this long without hearing of each other are partitioned.
TRIES_MAX = 5  # number of attempts to signal or release a node, or to fetch its last files
KILLED = 128 + signal.SIGKILL
STOPPED_CODES = (ExitCode.STOPPED, ExitCode.HANGUP, ExitCode.INTERRUPTED)
SETUP_CODES = (ExitCode.USAGE, ExitCode.NETWORK)  # These errors would affect every node.


class ProcessStage(StrEnum):
    """The lifecycle stage of a node's process, for the reconciler. The user sees a ``DisplayState``."""

    IDLE = auto()  # It has not been started since the last launch that started all nodes anew.
    OUTDATED = auto()  # An earlier process still runs: its connection was lost, or it has other settings.
    CHECKING = auto()
    READY = auto()  # It has passed its preflight check. Until it is released, it ends if the connection closes.
    QUEUED = auto()  # Its job waits for Slurm.
    TRAINING = auto()
    ENDED = auto()


@dataclass(frozen=True, slots=True)
class ObservedNodeStatus:
    """The state of one node's process, as the node's local, ssh or Slurm backend has observed it."""

    stage: ProcessStage = ProcessStage.IDLE
    exit_code: int | None = None  # An ended process may have recorded no exit status.
    failure: Error | None = None  # The process has failed its preflight check, ended early, or is unresponsive.
    problem: Error | None = None  # The backend can't observe the node, so the other fields are stale.
    fetched: bool = True  # The launcher's run directory has an up-to-date copy of the node's files.
    listens: bool = False  # The node's port is open for the connectivity test of ``ProbeConnectivity``.
    phase: str = ""  # the ``Phase`` of a training node, or "" if it is unknown
    status: Status | None = None  # the node's status reply, if the backend has queried it
    round_trip_s: float = 0.0
    job: str = ""  # the id of its Slurm job
    machine: str = ""  # the machine on which it runs, if hosts.txt doesn't say so
    reason: str = ""  # Slurm's reason why the job waits

    @property
    def is_alive(self) -> bool:
        return self.stage not in (ProcessStage.IDLE, ProcessStage.ENDED)

    @property
    def was_killed(self) -> bool:
        return self.stage is ProcessStage.ENDED and self.exit_code in (None, KILLED)

    @property
    def state(self) -> DisplayState:
        if self.stage is ProcessStage.ENDED and self.exit_code in FINISHED_CODES:
            return DisplayState.FINISHED
        if self.stage is ProcessStage.ENDED and self.exit_code in STOPPED_CODES:
            return DisplayState.STOPPED
        if isinstance(self.problem, SlurmStateUnknown):
            return DisplayState.UNKNOWN
        if self.problem is not None or (self.stage is ProcessStage.TRAINING and self.failure is not None):
            return DisplayState.UNREACHABLE
        if self.stage is ProcessStage.IDLE:
            return DisplayState.NOT_STARTED
        if self.stage is ProcessStage.QUEUED:
            return DisplayState.QUEUED
        if self.stage is ProcessStage.ENDED:
            return DisplayState.FAILED
        if self.phase in ENDED | EXITING:
            return DisplayState.FINISHING
        return DisplayState.RUNNING if self.phase in LEARNING else DisplayState.STARTING


_EXITED = Error(
    "ended before the run was finished, with exit status 0; check whether the environment or a library calls exit"
)


def ended(exit_code: int | None, *, has_reason: bool) -> ObservedNodeStatus:
    """Returns the observed status of an ended process.

    ``has_reason`` says whether the process has recorded why its training ended. If not, exit status 0 is a failure.
    """
    if exit_code == ExitCode.FINISHED and not has_reason:
        return ObservedNodeStatus(ProcessStage.ENDED, ExitCode.UNEXPECTED, _EXITED)
    return ObservedNodeStatus(ProcessStage.ENDED, exit_code)


class Goal(Enum):
    """The outcome that a zpala command wants for the nodes, such as training to the end or stopping."""

    RUN = auto()  # They train to the end of the run, and their files are fetched.
    DETACH = auto()  # They train, and the command returns.
    LEAVE = auto()  # The command returns at once, and they stay as they are.
    STOP = auto()
    KILL = auto()


@dataclass(frozen=True, slots=True)
class DesiredState:
    """The reconciler's target: the ``goal`` of a zpala command, set at the monotonic time ``since``, and its limits."""

    goal: Goal
    since: float
    stop_s: float  # time that a node gets for its checkpoint after ``stop_signal``
    stop_signal: int = signal.SIGTERM
    kills: bool = True  # Whether a node that exceeds ``stop_s`` is killed, rather than only reported.
    wait_for: int = 1  # number of machines that must answer for a run to begin
    starts: bool = True  # The command starts the nodes that don't run.


@dataclass(frozen=True, slots=True)
class TrackedNode:
    """The reconciler's record of one node: its last status and the actions taken so far. All times are monotonic."""

    rank: int
    last: ObservedNodeStatus
    since: float  # the time at which the stage last changed
    lost_at: float  # the time at which the current problem began
    busy: bool = False  # An action is in flight, or no status has been observed after it yet.
    used: bool = False  # The node may have trained on its machine, and left files there.
    was_alive: bool = False  # This command has seen the node train, or has started it.
    starts: tuple[float, ...] = ()  # the times at which this command has started it
    attempts: int = 0  # see ``plan_restart``
    late: bool = False  # Its last start was a restart, or came after other nodes had trained.
    probed: bool = False
    failures: tuple[Error, ...] = ()  # errors of its last start, of a stop, or of the last fetch
    signal: int = 0  # the last signal that its process was sent, or 0
    signalled_at: float = 0.0
    dismissed: bool = False  # The node was signalled because it came too late to join the run.
    tries: int = 0  # number of actions that have not changed its stage; see ``TRIES_MAX``
    rows: tuple[float, float] | None = None  # arrival times of its process's first and last metrics
    unmet: frozenset[int] = frozenset()  # the ranks that it has never heard of, according to its latest metrics
    furthest: int = 0  # the highest cluster env_steps that any of its processes has logged
    has_advanced: bool = False  # Its last process has raised ``furthest``, instead of only repeating lost steps.

    @property
    def has_joined(self) -> bool:
        """Whether the node's process has logged metrics, or was training before this command started."""
        return self.rows is not None or (self.was_alive and not self.starts)


@dataclass(frozen=True, slots=True)
class ObservedState:
    """The reconciler's input: all tracked nodes, indexed by rank, at the monotonic time ``now``.

    ``begun`` says that the preflight phase of the launch is over, so the nodes may train.
    """

    now: float
    nodes: Sequence[TrackedNode]
    begun: bool


@dataclass(frozen=True, slots=True)
class StartNode:
    """The action that uploads the run's files to a node's machine, and starts the node. The user sees ``reason``."""

    rank: int
    late: bool = False
    reason: str = ""
    attempts: int = 1  # see ``plan_restart``


@dataclass(frozen=True, slots=True)
class ProbeConnectivity:
    """The action that tests whether the node's machine can connect to the ports of the ranks ``peers``."""

    rank: int
    peers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class AllowTraining:
    """The action that lets a node begin to train, once it has passed its preflight check and is waiting."""

    rank: int


@dataclass(frozen=True, slots=True)
class SignalNode:
    """The action that sends the signal ``number`` to the node's process. The user sees ``reason``."""

    rank: int
    number: int
    reason: str = ""
    dismisses: bool = False


@dataclass(frozen=True, slots=True)
class FetchFiles:
    """The action that downloads a remote node's new files into the launcher's run directory."""

    rank: int


class LauncherAction(Enum):
    """A reconciler action that concerns the whole launch rather than one node: begin training, finish, or wait."""

    BEGIN = auto()  # The preflight phase ends. The launcher saves the run, so that a later command finds the nodes.
    FINISH = auto()
    WAIT = auto()  # ``reconcile`` never returns this; it stands for a node that isn't done.


NodeAction = StartNode | ProbeConnectivity | AllowTraining | SignalNode | FetchFiles
Action = NodeAction | LauncherAction


# ---- tracking the nodes --------------------------------------------------------------------------


def track_node(rank: int, observed_status: ObservedNodeStatus, now: float, *, used: bool = False) -> TrackedNode:
    unknown = TrackedNode(rank, ObservedNodeStatus(fetched=not used), now, now, used=used)
    return after_status(unknown, observed_status, now)


def after_status(node: TrackedNode, observed_status: ObservedNodeStatus, now: float) -> TrackedNode:
    if isinstance(observed_status.problem, NoMachine) and not isinstance(node.last.problem, NoMachine):
        node = after_status(node, ObservedNodeStatus(), now)  # Nothing is left to stop or to fetch.
    if observed_status.problem is not None:
        lost_at = node.lost_at if node.last.problem else now
        return replace(node, last=replace(node.last, problem=observed_status.problem), lost_at=lost_at)
    if observed_status.failure is not None and observed_status.failure not in node.failures:
        node = replace(node, failures=(*node.failures, observed_status.failure))
    if observed_status.stage is not node.last.stage:
        node = replace(node, since=now, tries=0)
        if observed_status.is_alive:
            node = replace(node, signal=0, rows=None, unmet=frozenset())
    if observed_status.stage is ProcessStage.TRAINING:
        node = replace(node, used=True, was_alive=True)
    elif observed_status.stage is ProcessStage.QUEUED:
        node = replace(node, was_alive=True)
    return replace(node, last=observed_status)


def submitted(node: TrackedNode, action: NodeAction) -> TrackedNode:
    """Returns a copy of ``node`` that is marked as busy, because ``action`` has been dispatched to its backend."""
    return replace(node, busy=True, used=node.used or isinstance(action, AllowTraining))


def after_action(node: TrackedNode, action: NodeAction, error: Error | None, now: float) -> TrackedNode:
    """Returns a copy of ``node`` that records the completed ``action``, and the ``error`` that it raised, if any."""
    if isinstance(action, StartNode):
        node = replace(node, starts=(*node.starts, now), attempts=action.attempts, late=action.late, since=now)
        node = replace(node, failures=(), probed=False, has_advanced=False)
        node = replace(node, was_alive=node.was_alive or not error, signal=0, dismissed=False)
    elif isinstance(action, ProbeConnectivity):
        node = replace(node, probed=True)
    elif isinstance(action, SignalNode) and error is None:
        dismissed = node.dismissed or action.dismisses
        node = replace(node, signal=action.number, signalled_at=now, dismissed=dismissed)
    elif not (isinstance(action, FetchFiles) and node.last.is_alive):
        node = replace(node, tries=node.tries + 1)
    is_retried = isinstance(action, FetchFiles) and node.tries < TRIES_MAX
    if error is None or isinstance(error, NetworkError) or is_retried:
        return replace(node, busy=False)
    tries = TRIES_MAX if isinstance(action, SignalNode) else node.tries  # The node has refused.
    return replace(node, busy=False, failures=(*node.failures, error), tries=tries)


def after_row(node: TrackedNode, unmet: frozenset[int], now: float, cluster_env_steps: int = 0) -> TrackedNode:
    if cluster_env_steps > node.furthest:
        node = replace(node, furthest=cluster_env_steps, has_advanced=True)
    return replace(node, rows=(node.rows[0] if node.rows else now, now), unmet=unmet)


# ---- deciding ------------------------------------------------------------------------------------


def reconcile(desired: DesiredState, observed: ObservedState) -> list[Action]:
    """Returns the actions that are due: at most one per node, or else BEGIN (start training) or FINISH (end the loop).

    The caller applies ``submitted`` when it dispatches an action. When the action completes, the caller applies
    ``after_action`` together with a newer observed status.
    """
    if desired.goal is Goal.DETACH and is_finished(observed):  # Only the run's files are left to fetch.
        desired = replace(desired, goal=Goal.RUN)
    run = _Run(desired, observed)
    limits_s = {Goal.KILL: ENDING_S, Goal.STOP: desired.stop_s + ABSENT_S}  # A faulty machine may stall forever.
    gives_up = observed.now > desired.since + limits_s.get(desired.goal, math.inf)
    if gives_up or desired.goal is Goal.LEAVE or (run.is_stopping and not observed.begun):
        return [LauncherAction.FINISH]
    steps = [(node, LauncherAction.WAIT if node.busy else run.step(node)) for node in observed.nodes]
    present = [step for node, step in steps if step and (node.busy or not node.last.problem)]
    actions: list[Action] = [step for step in present if step is not LauncherAction.WAIT]
    if not observed.begun:
        return run.preparation(actions, is_waiting=bool(present))
    if present or run.awaits([node for node, step in steps if step]):
        return actions
    return [LauncherAction.FINISH]


def must_attach(observed_statuses: Sequence[ObservedNodeStatus], *, may_fetch: bool) -> bool:
    """Returns whether a launcher attaches to the existing nodes, instead of starting all nodes anew.

    It attaches if any node is training. It also attaches if any node has finished and ``may_fetch`` is set, which
    means that the settings are unchanged and the remote machines still have files to download.
    """
    has_finished = may_fetch and any(
        observed_status.state is DisplayState.FINISHED for observed_status in observed_statuses
    )
    return has_finished or any(observed_status.stage is ProcessStage.TRAINING for observed_status in observed_statuses)


def renewed(observed_status: ObservedNodeStatus) -> ObservedNodeStatus:
    """Returns the status with the stage ENDED reset to IDLE, for a launch that starts all nodes anew."""
    if observed_status.stage is not ProcessStage.ENDED:
        return observed_status
    return replace(observed_status, stage=ProcessStage.IDLE, exit_code=None, failure=None)


def is_finished(observed: ObservedState) -> bool:
    return any(node.last.state is DisplayState.FINISHED for node in observed.nodes)


def is_fetched(node: TrackedNode) -> bool:
    """Returns whether the node no longer runs, and the launcher has downloaded all its files."""
    return not node.used or (node.last.fetched and not node.last.is_alive)


def is_apart(node: TrackedNode, observed: ObservedState) -> bool:
    """Returns whether a network partition has put ``node`` on the side whose nodes must be stopped.

    Each side would spend the run's whole env_steps budget, so only one side is kept. That is a side that has finished,
    or else the larger side once the partition has lasted ``APART_S``. Of equal sides, the one with the lowest rank
    is kept.
    """
    for other in (observed.nodes[rank] for rank in node.unmet if rank < len(observed.nodes)):
        if node.rank not in other.unmet or node.rows is None or other.rows is None:
            continue
        overlap_s = min(node.rows[1], other.rows[1]) - max(node.rows[0], other.rows[0])
        if other.last.state is DisplayState.FINISHED:
            return True
        if overlap_s > APART_S and _group(other, observed) < _group(node, observed):
            return True
    return False


def _group(node: TrackedNode, observed: ObservedState) -> tuple[int, int]:
    """Returns a sort key for ``node``'s side of a network partition. A side with more nodes has a smaller key."""
    met = set(range(len(observed.nodes))) - node.unmet
    return len(node.unmet), min(met, default=node.rank)


def never_reached(observed: ObservedState) -> list[int]:
    """Returns the ranks that never ran, that no peer has heard of, or that a network partition has cut off."""
    trained = [node for node in observed.nodes if node.rows is not None]
    ranks = []
    for node in observed.nodes:
        has_run = node.used or node.was_alive or node.last.stage is ProcessStage.ENDED
        is_unheard = bool(trained) and all(node.rank in other.unmet for other in trained)
        if not has_run or is_unheard or is_apart(node, observed):
            ranks.append(node.rank)
    return ranks


def exit_status(observed: ObservedState) -> int:
    """Returns the exit status of the node that failed first, or 0.

    A node that was killed or never started doesn't count as failed if another node has finished the run, unless this
    command has killed it. Neither does a node that the others have outvoted.
    """
    is_done = is_finished(observed)
    is_stopped = any(node.last.state is DisplayState.STOPPED for node in observed.nodes)
    for node in sorted(observed.nodes, key=lambda node: node.since):
        last = node.last
        if not is_fetched(node) or is_apart(node, observed):
            return ExitCode.NETWORK
        if last.stage is not ProcessStage.ENDED:
            if node.failures and not is_done:
                return node.failures[0].exit_code
        elif last.was_killed and not node.dismissed:
            if not (is_done or is_stopped) or node.signal == signal.SIGKILL:
                return KILLED
        elif last.exit_code == ExitCode.OUTVOTED and (is_done or is_stopped):
            continue
        elif last.exit_code and not node.dismissed:
            return last.exit_code
    if is_done:
        return ExitCode.FINISHED
    has_ended = any(node.last.stage is ProcessStage.ENDED for node in observed.nodes)
    return ExitCode.STOPPED if has_ended else ExitCode.NETWORK


class _Run:
    """Decides each node's next action in one call of ``reconcile``, using the state of the whole run."""

    def __init__(self, desired: DesiredState, observed: ObservedState) -> None:
        self._desired = desired
        self._observed = observed
        self._now = observed.now
        nodes = observed.nodes
        gone = [node for node in nodes if node.last.stage is ProcessStage.ENDED]
        self._has_trained = any(node.has_joined or node.late for node in nodes)
        is_misconfigured = any(node.last.exit_code in SETUP_CODES for node in gone)
        self.is_stopping = desired.goal in (Goal.STOP, Goal.KILL) or (
            is_misconfigured and desired.starts and not self._has_trained
        )
        # A node that is started after the end would find no peers, and begin a run of its own.
        ends = [node.since for node in gone if node.last.state is DisplayState.FINISHED]
        if not any(map(self._may_have_peers, nodes)):
            ends += [node.since for node in gone if node.last.state is DisplayState.STOPPED]
        self._over_at = min(ends, default=None)

    @staticmethod
    def _may_have_peers(node: TrackedNode) -> bool:
        is_training = node.last.stage is ProcessStage.TRAINING and not node.last.problem
        is_queued = node.last.stage is ProcessStage.QUEUED
        return is_queued or (is_training and (node.has_joined or not node.late))

    def step(self, node: TrackedNode) -> Action | None:
        """Returns the node's next ``NodeAction``, WAIT if none is due yet, or None if nothing is left to do for it.

        The node's machine is assumed to be reachable.
        """
        if not node.last.is_alive:
            if start := self._start(node):
                return start
            wants_files = self._observed.begun and self._desired.goal is not Goal.DETACH
            if wants_files and not node.last.fetched and node.tries < TRIES_MAX:
                return FetchFiles(node.rank)
            return None
        if node.tries >= TRIES_MAX:
            return None
        if node.signal or self._signal(node):
            return self._end(node)
        if node.last.stage is ProcessStage.READY:
            return AllowTraining(node.rank) if self._observed.begun else None
        if node.last.stage in (ProcessStage.QUEUED, ProcessStage.TRAINING) and self._desired.goal is Goal.DETACH:
            return None
        return self._follow(node)

    def _follow(self, node: TrackedNode) -> Action:
        return LauncherAction.WAIT if node.last.fetched else FetchFiles(node.rank)

    def _start(self, node: TrackedNode) -> Action | None:
        """Returns ``StartNode`` for a node that was never started, was killed, or had ended before this command.

        It returns WAIT during the restart backoff, and None if the node must not be started.
        """
        is_due = node.last.stage is ProcessStage.IDLE or node.last.was_killed or not node.was_alive
        if not (is_due and self._desired.starts) or self.is_stopping or self._over_at is not None:
            return None
        if not node.starts:
            if not self._observed.begun or not self._has_trained:
                return StartNode(node.rank)
            return StartNode(node.rank, True, "the node is not running: starting it")
        lifetime_s = node.since - node.starts[-1]
        restart = plan_restart(node.attempts, made_progress=node.has_advanced, crashed_after_s=lifetime_s)
        must_report = self._desired.goal is Goal.DETACH or not self._observed.begun
        if restart is None or (must_report and node.failures):
            return None
        if self._now < node.since + restart.pause_s:
            return LauncherAction.WAIT
        count = f" ({restart.failures} of at most {RESTARTS_MAX} times in a row)" if restart.failures else ""
        return StartNode(node.rank, self._observed.begun, f"starting it again{count}", restart.failures + 1)

    def _signal(self, node: TrackedNode) -> SignalNode | None:
        """Returns the action that signals a live node to end, or None if the node should keep running."""
        if node.last.stage is ProcessStage.OUTDATED:
            return SignalNode(node.rank, signal.SIGTERM, "ending the process of an earlier launch")
        if self.is_stopping:
            return SignalNode(node.rank, self._desired.stop_signal)
        if is_apart(node, self._observed):
            reason = "it can't reach the other nodes, and would spend the budget again: stopping it"
            return SignalNode(node.rank, signal.SIGTERM, reason)
        # Within ``DRAIN_S``, every node that has taken part in the run has logged its last row of metrics.
        grace_s = 0.0 if node.late or node.last.stage is ProcessStage.QUEUED else DRAIN_S
        is_over = self._over_at is not None and self._now >= self._over_at + grace_s
        if is_over and (not node.has_joined or node.last.stage is not ProcessStage.TRAINING):
            reason = "the run is over, so this node can't join it"
            return SignalNode(node.rank, signal.SIGTERM, reason, dismisses=True)
        return None

    def _end(self, node: TrackedNode) -> Action | None:
        """Returns the next step in stopping a node: a signal, SIGKILL after the grace period, then None to give up."""
        desired = self._desired
        waited_s = self._now - node.signalled_at
        if node.signal == signal.SIGKILL:
            return LauncherAction.WAIT if waited_s < ENDING_S else None
        if desired.goal is Goal.KILL:
            return SignalNode(node.rank, signal.SIGKILL)
        if not node.signal:
            return self._signal(node)
        if waited_s < desired.stop_s:
            return self._follow(node)
        reason = f"still running {desired.stop_s:g} s after the signal: killed"
        return SignalNode(node.rank, signal.SIGKILL, reason) if desired.kills else None

    def preparation(self, actions: list[Action], *, is_waiting: bool) -> list[Action]:
        """Returns the next actions of the preflight phase: the nodes' ``actions``, then connectivity tests.

        The phase ends with BEGIN if training can start, or else with FINISH. ``is_waiting`` says that some node has an
        action or its preflight check still to complete.
        """
        nodes = self._observed.nodes
        present = [node for node in nodes if not node.last.problem]
        problems = [node.last.problem for node in nodes if node.last.problem]
        must_fail = (
            any(node.failures for node in nodes)
            or not all(isinstance(problem, NetworkError) for problem in problems)
            or len(present) < self._desired.wait_for
        )
        is_running = any(node.last.stage is ProcessStage.TRAINING for node in nodes)  # It answered late.
        if is_running or (must_fail and is_waiting and self._now > self._desired.since + REPORT_S):
            return [LauncherAction.FINISH]
        if is_waiting:
            return actions
        ranks = [node.rank for node in present if node.last.listens]
        if unprobed := [rank for rank in ranks if not nodes[rank].probed]:
            return [ProbeConnectivity(rank, tuple(peer for peer in ranks if peer != rank)) for rank in unprobed]
        ready = sum(node.last.stage is ProcessStage.READY for node in present)
        return [LauncherAction.FINISH if must_fail or ready < self._desired.wait_for else LauncherAction.BEGIN]

    def awaits(self, absent: Sequence[TrackedNode]) -> bool:
        """Returns whether to keep waiting for the ``absent`` nodes, which are unreachable and still need an action."""
        if self._desired.goal is Goal.DETACH:
            return False
        running = [node for node in absent if node.used or node.last.stage is ProcessStage.QUEUED]
        awaited = [node for node in absent if node.was_alive] if self.is_stopping else running
        lost_at = [node.lost_at for node in awaited]
        changed_at = [node.since for node in self._observed.nodes]
        limit_s = ENDING_S if self.is_stopping or self._over_at is not None else ABSENT_S
        return bool(lost_at) and self._now < max(*lost_at, *changed_at) + limit_s
