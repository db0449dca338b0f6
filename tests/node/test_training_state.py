"""The entries of the training state that each source sets, and the extra state of a hostile peer."""

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save

from tests.environments.pools import started
from tests.node.states import State
from tests.ports import free_ports
from zpala.averaging.connection import GossipConnection
from zpala.averaging.transport_threads import ProcessHooks
from zpala.config.precedence import load_config
from zpala.environments.wrapping.wrapper_state import decoded
from zpala.errors import ConfigError
from zpala.gossip.budget import Budget
from zpala.gossip.hosts import parse_hosts
from zpala.gossip.messages import RunTime
from zpala.gossip.protocol_arguments import ClusterSpec, PriorTraining, StopConditions
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.experience_log import open_log
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.init_from import weights
from zpala.node.state.restore import restore
from zpala.node.state.saver import content_of
from zpala.node.state.training_state import LoadScope
from zpala.rl.algorithms.dqn import DQN
from zpala.runs.checkpoints import Checkpoint, CheckpointFolder, load_checkpoint
from zpala.runs.manifest import make_manifest
from zpala.system.threads import ThreadErrorCollector
from zpala.transport.rank_claim import claim_rank
from zpala.transport.topology_files import load_topology

TRAINED = 7  # Every entry of a trained node has this value.
VECTORS = {"parameters", "optimizer"}
OF_MODEL = {*VECTORS, "optimizer_steps", "kept attribute", "marks", "reward scale", "returns differ"}
OF_RUN = {*OF_MODEL, "observation scale", "version", "callbacks", "training time", "starting time"}


class Node:
    """A node of DQN that never trains, with wrappers that have a state."""

    def __init__(self, *, share_steps: bool = True) -> None:
        settings = {"algorithm.name": "dqn", "algorithm.share_steps": share_steps, "network.hidden_sizes": [4]}
        self.config = config = load_config(None, settings)
        self.pool = started("CartPole-v1", 1, wrappers=["NormalizeReward", "NormalizeObservation"])
        spec = self.pool.format.spec
        self.manifest = make_manifest(config, spec)
        algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
        assert isinstance(algorithm, DQN)
        assert algorithm._target is not None
        self.algorithm = algorithm
        self.target = algorithm._target.vector
        self.state = State(config, algorithm, open_log(config, spec, algorithm, slots=1).strategy)
        self.state.simulators.pool = self.pool
        self.model = TrainingStateAdapter(self.state.training)

    def statistics(self, attribute: str) -> Any:
        return next(entries[0] for name, entries in self.pool.states()[0].items() if name.endswith(attribute))

    def trained(self) -> Node:
        state = self.state
        for vector in (self.algorithm.flat.parameters, *self.algorithm.optimizer.state.values()):
            vector.fill_(TRAINED)
        self.target.fill_(-TRAINED)
        self.algorithm.optimizer.steps = self.algorithm.env_steps = TRAINED
        state.strategy.progress.learned = state.strategy.progress.updates = TRAINED
        self.statistics("return_rms")["count"] = self.statistics("obs_rms")["count"] = TRAINED
        state.callbacks.state = {"Mine": [TRAINED]}
        state.report.load_state({**state.report.state(0.0), "worst": {"return": TRAINED}})
        state.strategy.progress.time = RunTime(TRAINED, TRAINED)
        state.report.learning_check.returns_differ = True
        return self

    def trained_entries(self) -> set[str]:
        state = self.state
        values = {
            "parameters": self.algorithm.flat.parameters[0],
            "optimizer": min(float(vector[0]) for vector in self.algorithm.optimizer.state.values()),
            "optimizer_steps": self.algorithm.optimizer.steps,
            "kept attribute": self.algorithm.env_steps,
            "marks": state.strategy.progress.learned,
            "reward scale": decoded(self.statistics("return_rms")["count"]),
            "observation scale": decoded(self.statistics("obs_rms")["count"]),
            "training time": state.strategy.progress.time.training_s,
            "starting time": state.strategy.progress.time.starting_s,
            "returns differ": TRAINED if state.report.learning_check.returns_differ else 0,
            "version": state.run.history.version,
            "callbacks": state.callbacks.state.get("Mine", [0])[0],
            "target network": -self.target[0],
            "progress": state.strategy.progress.node_updates,
            "report": state.report.state(0.0)["worst"].get("return"),
        }
        return {name for name, value in values.items() if value == TRAINED}

    def captured(self) -> tuple[dict[str, torch.Tensor], bytes]:
        vectors = {name: torch.empty(size) for name, size in self.model.state_sizes.items()}
        return vectors, self.model.capture(vectors)

    def saved(self, run: Path) -> Checkpoint:
        hosts = parse_hosts(f"n0 127.0.0.1:{free_ports(1)[0]}\n", "hosts.txt")
        cluster = ClusterSpec(hosts, load_topology("full", 1), self.config.gossip, config_fingerprint={})
        control = ProcessHooks(ThreadErrorCollector(), lambda: False)
        with (
            closing(claim_rank(hosts, name="n0")) as claim,
            GossipConnection(
                claim, cluster, StopConditions(Budget(100)), PriorTraining(version=TRAINED), self.model, control
            ) as self.state.run.connection,
        ):
            content = content_of(self.state.training, self.state.strategy.progress, self.manifest, complete=True)
        return load_checkpoint(CheckpointFolder(run / "nodes/n0/checkpoints", "n0").write(content), complete=True)

    def restore(self, checkpoint: Checkpoint, scope: LoadScope) -> None:
        restore(checkpoint, scope, self.state.training, self.config, self.manifest)


@pytest.mark.parametrize("share_steps", [True, False])
@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("own checkpoint", {*OF_RUN, "target network", "progress", "report"}),
        ("other checkpoint", OF_RUN),
        ("peer", OF_MODEL),
        ("init_from", {"parameters", "reward scale", "observation scale"}),
    ],
)
def test_each_source_sets_only_its_entries(tmp_path: Path, source: str, expected: set[str], share_steps: bool) -> None:
    trained = Node(share_steps=share_steps).trained()
    node = Node(share_steps=share_steps)
    if source == "peer":
        node.model.load_peer_state(*trained.captured())
    elif source == "init_from":
        node.state.training.load(weights(trained.saved(tmp_path).path).chosen(node.algorithm.network, ()))
        assert node.state.run.history == PriorTraining(version=1)
    else:
        node.restore(trained.saved(tmp_path), LoadScope.NODE if source == "own checkpoint" else LoadScope.RUN_FILES)
    if source != "own checkpoint":
        assert node.target[0] == TRAINED, "it follows the new parameters"
        expected = expected if share_steps else expected - {"marks"}
    assert node.trained_entries() == expected


def test_a_peer_that_sends_a_whole_checkpoint_sets_only_the_entries_of_the_model(tmp_path: Path) -> None:
    trained = Node().trained()
    checkpoint = trained.saved(tmp_path)
    entries = json.dumps({**checkpoint.state, "wrappers": checkpoint.wrapper_states})
    attributes = save({name: torch.tensor(array) for name, array in checkpoint.local.items()})
    node = Node()
    node.model.load_peer_state(trained.captured()[0], entries.encode() + b"\n" + attributes)
    assert node.trained_entries() == OF_MODEL


def test_an_entry_cannot_replace_another_or_the_summary_of_a_checkpoint(tmp_path: Path) -> None:
    node = Node()
    with pytest.raises(ValueError, match="marks"):
        node.state.training.add("marks", LoadScope.RUN, int, print)
    node.state.training.add("updates", LoadScope.RUN, int, print)
    with pytest.raises(TypeError, match="updates"):
        node.saved(tmp_path)


def extra_state_of(entries: object, **attributes: torch.Tensor) -> bytes:
    return json.dumps(entries).encode() + b"\n" + save(attributes)


HOSTILE_EXTRA_STATES = {
    "nothing": b"",
    "no text": b"\xff\xfe\xfd\n" + save({}),
    "deep nesting": b"[" * 100_000 + b"\n" + save({}),
    "torn tensors": extra_state_of({}, env_steps=torch.tensor(1))[:-1],
    "a list": extra_state_of(["marks"]),
    "null": extra_state_of(None),
    "negative optimizer_steps": extra_state_of({"optimizer_steps": -1}),
    "huge optimizer_steps": extra_state_of({"optimizer_steps": 10**400}),
    "wrong marks": extra_state_of({"marks": {"learned": 1, "logs": [[[0], 5]]}}),
    "a short scale": extra_state_of({"reward_scale": [1.0]}),
    "a nested scale": extra_state_of({"reward_scale": [[1], {}, None]}),
    "a huge scale": extra_state_of({"reward_scale": [10**400, 0, 1]}),
    "a negative variance": extra_state_of({"reward_scale": [TRAINED, 0, -1]}),
    "a mean of NaN": extra_state_of({"reward_scale": [TRAINED, np.nan, 1]}),
    "a vector as counter": extra_state_of({}, env_steps=torch.ones(2)),
    "NaN as counter": extra_state_of({}, env_steps=torch.tensor(np.nan)),
    "a counter that will overflow": extra_state_of({}, env_steps=torch.tensor(2**63 - 1)),
}


@pytest.mark.parametrize("name", HOSTILE_EXTRA_STATES)
def test_unusable_extra_state_costs_only_its_entries(name: str) -> None:
    node = Node()
    _, extra_state_before = node.captured()
    node.model.load_peer_state(Node().trained().captured()[0], HOSTILE_EXTRA_STATES[name])
    assert node.trained_entries() == VECTORS
    assert node.captured()[1] == extra_state_before
    assert node.target[0] == TRAINED


def test_a_checkpoint_without_its_optimizer_is_refused(tmp_path: Path) -> None:
    checkpoint = replace(Node().trained().saved(tmp_path), optimizer={})
    with pytest.raises(ConfigError, match="doesn't match the settings"):
        Node().restore(checkpoint, LoadScope.NODE)
