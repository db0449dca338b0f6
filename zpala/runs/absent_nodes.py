"""Tells from the directories of some nodes of a run what the other nodes have.

Without a shared folder, each machine has only its own node's directory. In all functions, ``nodes`` has the node
directories that are at hand.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from zpala.errors import ConfigError
from zpala.gossip.hosts import Host
from zpala.gossip.messages import FINISH_REASONS
from zpala.runs.checkpoints import BEST, best_checkpoint, newest_state
from zpala.runs.directory import directory_name, write_atomically
from zpala.runs.process_status import read_process_facts
from zpala.system.stdio import printable
from zpala.transport.peers_option import read_hosts

EVALUATORS_FILE = "evaluators.json"  # This file is in a node's directory.


class Evaluators(BaseModel, frozen=True):
    """The nodes that have evaluated the model during training, as far as one node has seen."""

    ranks: frozenset[int] = frozenset()
    has_missed: bool = False  # whether an evaluation fell due while this node was not running

    @classmethod
    def read(cls, node: Path) -> Evaluators:
        try:
            return cls.model_validate_json((node / EVALUATORS_FILE).read_bytes())
        except OSError, ValueError:
            return cls()

    def write(self, node: Path) -> None:
        with suppress(OSError):  # A full disk doesn't end a run, and the file only serves messages.
            write_atomically(node / EVALUATORS_FILE, self.model_dump_json())


def listed_hosts(run: Path) -> tuple[Host, ...]:
    """Returns the nodes in the hosts.txt of ``run``, if it can be read."""
    try:
        _, hosts = read_hosts(run / "hosts.txt")
    except ConfigError:
        return ()
    return hosts.hosts


def absent_hosts(nodes: Collection[Path]) -> list[Host]:
    """Returns the other nodes of hosts.txt, without those that the checkpoints know to have made no env_step."""
    states = filter(None, map(newest_state, nodes))
    trained = {rank for state in states for rank, _, _ in state.run.counts}
    return [host for host in _other_hosts(nodes) if host.rank in trained or not trained]


def has_seen_end(nodes: Iterable[Path]) -> bool:
    """Returns whether the checkpoints with the most env_steps were saved when the run had finished."""
    states = list(filter(None, map(newest_state, nodes)))
    furthest = max((state.cluster_env_steps for state in states), default=0)
    return any(state.finish_reason in FINISH_REASONS for state in states if state.cluster_env_steps == furthest)


def run_ids(nodes: Iterable[Path]) -> frozenset[str]:
    """Returns the ids of the runs in which the nodes have last trained."""
    return frozenset(process.run for process in map(read_process_facts, nodes) if process and process.run)


def best_elsewhere(nodes: Collection[Path]) -> str:
    """Returns a clause that says on which other node and in which folder the best model is, or else ""."""
    records = [Evaluators.read(node) for node in nodes]
    ranks = {rank for record in records for rank in record.ranks}
    if not ranks or not (others := _other_hosts(nodes)):
        return ""
    if all(record.has_missed for record in records) or not has_seen_end(nodes):
        # While ``nodes`` were down, the first of the other nodes has evaluated.
        ranks.update(host.rank for host in absent_hosts(nodes)[:1])
    hosts = [host for host in others if host.rank in ranks]
    if not hosts:
        return ""
    verb = "is" if best_checkpoint(nodes) is None else "may be"
    labels = " or ".join(host.label for host in hosts)
    name = directory_name(hosts[0].name) if len(hosts) == 1 else "*"
    text = f"the run's best model {verb} on {labels}, in nodes/{name}/checkpoints/{BEST} of the run directory there"
    # Nodes don't tell each other their directories, but the same command usually gives the same one.
    process = read_process_facts(min(nodes))
    if process and process.directory:
        text += printable(f" ({process.directory.name} had {process.directory.parent.parent})")
    return text


def _other_hosts(nodes: Collection[Path]) -> list[Host]:
    directories = [node.resolve() for node in nodes]
    names = {directory.name for directory in directories}
    runs = dict.fromkeys(directory.parent.parent for directory in directories)
    hosts = max(map(listed_hosts, runs), key=len, default=())  # A node that joins late has the longest list.
    return [host for host in hosts if directory_name(host.name) not in names]
