"""Two real nodes train with every pair of: strategy, images, workers, controller, resume and late joiner.

The simulators and the algorithms keep their own records (``traced_task.py``, ``traced_algorithms.py``). The test
waits for entries in these, so a slow machine only makes it longer.
"""

import itertools
import json
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import zpala
from tests.end_to_end.processes import Process, Processes
from tests.end_to_end.traced_task import SPACES, STEP_S, name_of
from tests.waiting import LIMIT_S, wait_until
from zpala.environments.adapters.instance_identity import BLOCK
from zpala.errors import ExitCode, RunDirectoryError
from zpala.gossip.state_transfer import FRESH_S
from zpala.runs.checkpoints import load_checkpoint

TASK = "tests.end_to_end.traced_task"
OWN, BATCH, REPLAY = "own rollouts", "a shared batch", "a shared replay buffer"
ALGORITHMS = {OWN: "TracingA2C", BATCH: "TracingPPO", REPLAY: "TracingSAC"}
RANKS = (0, 1)
NUM_ENVS = 2  # per node
MAX_CORRECTION = 0.1

Entry = dict[str, Any]


class Row(NamedTuple):
    strategy: str
    observations: str
    workers: bool
    controller: bool
    resume: bool
    late_joiner: bool

    def __str__(self) -> str:
        features = [name for name, value in self._asdict().items() if value is True]
        return "-".join([self.strategy, self.observations, *features]).replace(" ", "_")


ROWS = [
    Row(OWN, "images", workers=True, controller=True, resume=True, late_joiner=False),
    Row(OWN, "vectors", workers=False, controller=False, resume=False, late_joiner=True),
    Row(BATCH, "images", workers=True, controller=True, resume=False, late_joiner=True),
    Row(BATCH, "vectors", workers=False, controller=False, resume=True, late_joiner=False),
    Row(REPLAY, "images", workers=False, controller=True, resume=True, late_joiner=True),
    Row(REPLAY, "vectors", workers=True, controller=True, resume=False, late_joiner=False),
    Row(REPLAY, "large images", workers=True, controller=False, resume=True, late_joiner=True),
]


def read_entries(file: Path) -> list[Entry]:
    """Returns the whole lines of a file that may still grow."""
    text = file.read_text() if file.exists() else ""
    return [json.loads(line) for line in text.split("\n")[:-1]]


class TracedRun:
    """Starts and stops the nodes of a ``row``, and reads their records."""

    def __init__(self, row: Row, processes: Processes) -> None:
        self.row = row
        self.folder = processes.folder
        self.live: dict[int, Process] = {}  # by rank
        self.ranks: dict[Process, int] = {}  # It also has the processes that have ended.
        self._processes = processes
        self._hosts = processes.hosts(len(RANKS))
        self._earlier_steps: set[str] = set()  # the steps before the last stop
        self._earlier_metrics: dict[int, int] = {}  # the number of their lines of metrics, by rank

    def start(self, rank: int) -> Process:
        row = self.row
        settings = {
            "environment.id": f"{TASK}:Traced",
            "environment.args.folder": str(self.folder),
            "environment.args.observations": row.observations,
            "environment.num_envs": NUM_ENVS,
            "environment.workers": NUM_ENVS if row.workers else 0,
            "node.num_envs": NUM_ENVS,
            "algorithm.name": f"tests.end_to_end.traced_algorithms:{ALGORITHMS[row.strategy]}",
            "algorithm.observation_bytes": SPACES[row.observations].low.nbytes,
            "network.hidden_sizes": [16],
            "gossip.wait_for": 1 if row.late_joiner and rank == 0 else "all",
            "gossip.start_timeout_s": LIMIT_S,
            "run.total_env_steps": 10**8,
            "run.log_interval_s": 0.25,
        }
        if row.controller:
            settings |= {"environment.controller": f"{TASK}:controller", "environment.max_correction": MAX_CORRECTION}
        options = [f"--set={name}={json.dumps(value)}" for name, value in settings.items()]
        command = ("node", "--peers", self._hosts, "--name", f"n{rank}", "--run-dir", "run", "--resume", "auto")
        self._earlier_metrics[rank] = len(self.metrics(rank))
        node = self.live[rank] = self._processes(*command, *options)
        self.ranks[node] = rank
        return node

    def train(self) -> None:
        """Waits until all live simulators have been in a batch, and all live nodes have learned. It may stop one."""
        self.wait(self._has_learned_from_all)
        # A node that stops during the first update may have nothing to save.
        if self.row.strategy == OWN:
            self.wait(lambda: all(self._has_counted(rank, "updates") for rank in self.live))
            if len(self.live) > 1:
                self.wait(lambda: all(self._has_counted(rank, "gossip/exchanges") for rank in self.live))
        else:
            self.wait(lambda: any(self._has_counted(rank, "updates") for rank in self.live))
        learners = [rank for rank, node in self.live.items() if self.batches(node)]
        if len(learners) < len(self.live):  # A slow node may only load its peer's state for as long as its peer lives.
            self.stop(learners)
            self.wait(lambda: all(self.batches(node) for node in self.live.values()))

    def stop(self, ranks: Iterable[int] = RANKS) -> None:
        nodes = [self.live.pop(rank) for rank in ranks if rank in self.live]
        for node in nodes:
            node.send(signal.SIGTERM)
        for node in nodes:
            assert node.end() == ExitCode.STOPPED, node.text
        self._earlier_steps = set(self.steps())

    def wait(self, condition: Callable[[], bool]) -> None:
        def is_met() -> bool:
            for node in self.live.values():
                is_running = node.running()
                node.read_on()
                assert is_running, node.text
            return condition()

        wait_until(is_met)

    def steps(self) -> dict[str, Entry]:
        """Returns all simulated steps by their names."""
        return {step["name"]: step for file in self.folder.glob("*.steps") for step in read_entries(file)}

    def batches(self, node: Process) -> list[Entry]:
        return read_entries(self.folder / f"{node.pid}.batches")

    def metrics(self, rank: int) -> list[Entry]:
        return read_entries(self.folder / f"run/nodes/n{rank}/metrics.jsonl")

    def learned(self, nodes: Iterable[Process]) -> set[str]:
        """Returns the names of the steps from which the ``nodes`` have learned."""
        return {name for node in nodes for batch in self.batches(node) for name in batch["names"]}

    def first_replay(self, node: Process) -> set[str]:
        """Returns the names of the steps in the replay buffer when ``node`` began to learn."""
        (replay,) = read_entries(self.folder / f"{node.pid}.replay")
        assert len(replay["names"]) == replay["size"], "a step is stored twice"
        return set(replay["names"])

    def saved_counts(self, rank: int) -> dict[str, int]:
        checkpoint = load_checkpoint(self.folder / f"run/nodes/n{rank}", complete=True)
        assert checkpoint.local["run_count"] == checkpoint.state["optimizer_steps"]
        return {name: checkpoint.local[name].item() for name in ("run_count", "node_count")}

    def _has_counted(self, rank: int, metric: str) -> bool:
        return any(metrics[metric] for metrics in self.metrics(rank)[self._earlier_metrics[rank] :])

    def _has_learned_from_all(self) -> bool:
        """Returns whether each node has learned from its simulators, or with shared steps, one from those of all."""
        learned = [self.learned([node]) - self._earlier_steps for node in self.live.values()]
        steps = self.steps()
        counts = [len({steps[name]["instance"] for name in names}) for names in learned]
        return min(counts) >= NUM_ENVS if self.row.strategy == OWN else max(counts) == NUM_ENVS * len(self.live)


def resume(run: TracedRun) -> None:
    """Stops and restarts the nodes, which must continue with their counts and their replay buffers."""
    earlier = {rank: node for node, rank in run.ranks.items()}
    run.stop()
    saved = {rank: run.saved_counts(rank) for rank in earlier}
    resumed = {rank: run.start(rank) for rank in earlier}
    run.train()
    for rank, node in resumed.items():
        first = run.batches(node)[0]
        assert first["node_count"] == saved[rank]["node_count"] > 0
        if run.row.strategy == REPLAY:
            assert run.first_replay(node) >= run.learned([earlier[rank]])
    # One of two nodes may copy the other's state, even after that has made an update.
    first_count = min(run.batches(node)[0]["run_count"] for node in resumed.values())
    assert first_count in [counts["run_count"] for counts in saved.values()]


def join_late(run: TracedRun) -> None:
    """Starts the second node, which must begin with the run's count and steps, and with its own count at 0."""
    early = run.live[0]
    count = run.batches(early)[-1]["run_count"]
    run.wait(lambda: run.batches(early)[-1]["run_count"] > count)
    learned = run.learned([early])
    # A node may get a state that is up to FRESH_S old, and these steps take longer.
    needed = len(run.steps()) + NUM_ENVS * (FRESH_S / STEP_S + 1)
    run.wait(lambda: len(run.steps()) > needed)
    late = run.start(1)
    run.train()
    first = run.batches(late)[0]
    assert first["run_count"] > count
    assert first["node_count"] == 0
    if run.row.strategy == REPLAY and run.row.observations != "large images":  # Without a log, it gets only new steps.
        assert run.first_replay(late) >= learned


def check_batches(run: TracedRun) -> None:
    """Every byte of a learned step is as simulated, and the steps come from the nodes that the strategy promises."""
    steps = run.steps()
    for node, rank in run.ranks.items():
        for batch in run.batches(node):
            assert batch["successors"] == [steps[name]["successor"] for name in batch["names"]]
            assert batch["rewards"] == [steps[name]["reward"] for name in batch["names"]]
            assert batch["run_count"] == batch["optimizer_steps"]
        assert f"learning from {run.row.strategy}" in (run.folder / f"run/nodes/n{rank}/log.txt").read_text()
        if run.row.strategy == OWN:
            assert {steps[name]["instance"] // BLOCK for name in run.learned([node])} == {rank}


def check_simulators(run: TracedRun) -> None:
    """Each simulator has a worker of its own or none, and only a controller keeps the actions near its own."""
    steps = run.steps()
    learned = [steps[name] for name in run.learned(run.ranks)]
    pids = {step["pid"] for step in learned}
    node_pids = {node.pid for node in run.ranks}
    if run.row.workers:
        assert len(pids - node_pids) == len(pids) == NUM_ENVS * len(node_pids)
    else:
        assert pids == node_pids
    correction = max(abs(step["correction"]) for step in learned)
    assert correction > 0.001
    assert (correction <= MAX_CORRECTION + 1e-6) == run.row.controller


def check_network(run: TracedRun) -> None:
    model = load_checkpoint(run.folder / "run/nodes/n0").model
    assert any("convolution" in name for name in model) == (run.row.observations != "vectors")


def check_log(run: TracedRun) -> None:
    """``Run.steps`` has each learned step once and as simulated, or says why there is no log."""
    row = run.row
    result = zpala.Run(run.folder / "run")
    if row.observations == "large images":
        with pytest.raises(RunDirectoryError, match="an observation has 16 kB"):
            result.steps()
    elif row.strategy == OWN and not row.workers:
        with pytest.raises(RunDirectoryError, match="only if its simulators run in workers"):
            result.steps()
    else:
        table = result.steps()
        numbers = np.stack([values for name, values in table.items() if name.startswith("observation.")], axis=1)
        names = [name_of(observation) for observation in numbers.reshape(-1, *SPACES[row.observations].shape)]
        assert len(set(names)) == len(names)
        assert set(names) >= run.learned(run.ranks)
        steps = run.steps()
        assert table["action.0"].tolist() == table["reward"].tolist() == [steps[name]["reward"] for name in names]


def test_the_rows_cover_every_pair() -> None:
    def pairs(rows: Iterable[Iterable[object]]) -> set[object]:
        return {pair for row in rows for pair in itertools.combinations(zip(Row._fields, row, strict=True), 2)}

    possible = itertools.product(ALGORITHMS, ("vectors", "images"), *[(False, True)] * 4)
    assert pairs(row._replace(observations=row.observations.removeprefix("large ")) for row in ROWS) == pairs(possible)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("row", ROWS, ids=str)
def test_each_feature_works_beside_the_others(row: Row, processes: Processes) -> None:
    run = TracedRun(row, processes)
    run.start(0)
    if not row.late_joiner:
        run.start(1)
    run.train()
    if row.resume:
        resume(run)
    if row.late_joiner:
        join_late(run)
    run.stop()

    check_batches(run)
    check_simulators(run)
    check_network(run)
    check_log(run)
