"""The weights or the whole training state of an earlier run, from which a new one starts (``run.init_from``)."""

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray

from zpala.config.budgets import budget_of, describe_spent_budget
from zpala.environments.adapters.atari_buttons import changed_buttons, describe_buttons
from zpala.environments.name_resolution import is_atari, resolve
from zpala.environments.wrapping.wrapper_state import WrapperState
from zpala.errors import ConfigError, Error
from zpala.gossip.events import INHERITED
from zpala.node.state.env_wrapper_states import WRAPPERS
from zpala.node.state.restore import action_head, check_resumable
from zpala.node.state.training_state import LoadScope, SavedState
from zpala.rl.models.flat_parameters import matching
from zpala.rl.models.networks import Network
from zpala.rl.models.normalizer import STATISTICS, BackgroundSubtraction
from zpala.rl.models.trunks import PlainCNN, ResidualBlock
from zpala.runs.checkpoints import Checkpoint, load_checkpoint, refers_to_best
from zpala.runs.manifest import Manifest, check_observation_parts, warn_of_changes
from zpala.runs.migrations import upgraded_description
from zpala.runs.trained_models import load_with_warnings, manifest_of, mean_parameters, wrapper_states_of

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class InitialWeights:
    """The trained parameters of an earlier run.

    In the methods, ``parts`` has patterns for the names of the parameters to load. If it is empty, all are loaded.
    """

    source: Path
    network: str  # the network's description, or "" if it is unknown
    parameters: Mapping[str, NDArray[np.float32]]
    wrapper_states: Sequence[WrapperState]
    manifest: Manifest
    furthest: Path  # the checkpoint with the most env_steps among those that were averaged

    def whole_state(self, now: Manifest, network: Network) -> Checkpoint:
        """Returns the earlier run's full checkpoint, optimiser included, for ``run.init_state``. Raises ConfigError.

        The checkpoint gets a new run id, so that no node of the earlier run can replace its model with a newer one. The
        id is the current time, which tells two attempts apart, followed by a checksum of the checkpoint's run and
        env_steps. The run takes the id of the node that starts it; see ``PriorTraining.may_join``.
        """
        try:
            checkpoint = load_checkpoint(self.furthest, complete=True)
        except Error as error:
            raise ConfigError(f"run.init_state: {error}") from None
        if not checkpoint.optimizer:
            raise ConfigError(
                f"run.init_state: {self.furthest} has only the model, as all best models do. "
                "Name another checkpoint, or leave out run.init_state to take the weights."
            )
        check_resumable(checkpoint, now, network)
        earlier_id = checkpoint.summary.run.nonce
        env_steps = checkpoint.summary.cluster_env_steps
        if spent := describe_spent_budget(budget_of(now.settings), env_steps, checkpoint.summary.time):
            raise ConfigError(f"run.init_state: {self.furthest} {spent}.")
        run_id = f"{time.time_ns() // 10**9:08x}" + xxhash.xxh32_hexdigest(f"{earlier_id} {env_steps}".encode())
        run = {**checkpoint.state["run"], "nonce": run_id, "counts": [[INHERITED, 0, env_steps]]}
        return replace(checkpoint, state={**checkpoint.state, "run": run})

    def compare(self, now: Manifest, parts: Sequence[str]) -> None:
        """Warns if spaces, source files or package versions differ between the earlier run and this one (``now``).

        If all parameters are loaded (``parts`` is empty), changed observation keys are an error.
        """
        if not parts:
            check_observation_parts(self.manifest, now, f"run.init_from: {self.source}")
        warn_of_changes(self.manifest, now, str(self.source))

    def chosen(self, network: Network, parts: Sequence[str]) -> SavedState:
        """Returns the earlier run's parameters whose names match ``parts`` (all if empty), to load into ``network``.

        It raises ConfigError if one of them doesn't fit the network.
        """
        new_shapes = {name: tuple(parameter.shape) for name, parameter in network.named_parameters()}
        blocks = self._lacking_blocks(network)
        trained = {**blocks, **{name: torch.from_numpy(array) for name, array in self.parameters.items()}}
        old_shapes = {name: tuple(tensor.shape) for name, tensor in trained.items()}
        names = sorted({*new_shapes, *old_shapes})
        try:
            wanted = matching(names, parts) if parts else names
        except ValueError as error:
            raise ConfigError(f"run.init_parts: {error}") from None
        fitting = {name for name in names if new_shapes.get(name) == old_shapes.get(name)}
        mismatches = [
            f"{name} {_shape(old_shapes.get(name))} -> {_shape(new_shapes.get(name))}"
            for name in wanted
            if name not in fitting
        ]
        if mismatches or not (parts or blocks or self.network in ("", network.describe())):
            layers = sorted({name.rpartition(".")[0] or name for name in wanted})
            if usable := [layer for layer in layers if fitting >= {*matching(names, [layer])}]:
                advice = f"Take only the parts that fit: --set run.init_parts={','.join(usable)}"
            else:
                advice = "No part fits: start without --init-from."
            earlier = self.network or "without a description"
            details = f": {', '.join(mismatches)}" if mismatches else ""
            raise ConfigError(
                f"run.init_from: the network of {self.source} ({earlier}) doesn't fit that of this "
                f"run ({network.describe()}){details}. {advice}"
            )
        parameters = {name: trained[name] for name in wanted}
        # Nodes without these weights have version 0, so they load the weights from this node.
        return SavedState(
            LoadScope.RUN_FILES, parameters, entries={WRAPPERS: self.wrapper_states, "run": {"version": 1}}
        )

    def _lacking_blocks(self, network: Network) -> dict[str, torch.Tensor]:
        """Returns parameters with which the residual blocks of a small_cnn add zero, if the model is a plain_cnn.

        The first convolution keeps its initial weights, because a block of only zeros has no gradient.
        """
        if PlainCNN.name not in self.network:
            return {}
        return {
            name: torch.zeros_like(parameter) if ".convolution2." in name else parameter.detach().clone()
            for prefix, block in network.named_modules()
            if isinstance(block, ResidualBlock)
            for name, parameter in block.named_parameters(prefix)
        }

    def adapted_to_game(self, source: SavedState, network: Network, env_id: str) -> SavedState:
        """Adapts ``source`` to the Atari game ``env_id``, if the earlier run has played another one.

        It gives each button the weights that it had before. It also drops the background image of the input normaliser,
        because subtracting that image would obscure the new game for thousands of updates.
        """
        before = self.manifest.settings["environment.id"]
        source = _with_same_buttons(source, before, env_id)
        background = network.inputs.normalizer
        can_adapt = isinstance(background, BackgroundSubtraction) and not background.fixed
        if not (can_adapt and is_atari(before)) or resolve(before) == resolve(env_id):
            return source
        kept = {name: tensor for name, tensor in source.parameters.items() if not name.startswith(STATISTICS)}
        return replace(source, parameters=kept)


def _with_same_buttons(source: SavedState, before: str, now: str) -> SavedState:
    """Rearranges the action head in ``source`` from the buttons of the game ``before`` to those of the game ``now``.

    A button that the earlier game lacks gets the mean of the head's rows, so the policy neither prefers nor avoids it.
    """
    head = action_head(source.parameters)
    changes = changed_buttons(before, now, len(source.parameters[head[0]])) if head else []
    if not changes:
        return source
    old = [button for button, _ in changes]
    parameters = dict(source.parameters)
    for name in head:
        rows = parameters[name]
        parameters[name] = torch.stack([rows[old.index(new)] if new in old else rows.mean(dim=0) for _, new in changes])
    _log.warning(
        "run.init_from: the actions of %s press other buttons than those of %s (%s), so the network's last layer is "
        "rearranged by button%s",
        now,
        before,
        describe_buttons(changes),
        "".join(f"; {new} is new" for _, new in changes if new not in old),
    )
    return replace(source, parameters=parameters)


def _shape(shape: Sequence[int] | None) -> str:
    """Formats a shape as "64x4", or None as "missing"."""
    return "missing" if shape is None else "x".join(map(str, shape))


def weights(run: Path) -> InitialWeights:
    """Loads the parameters of ``run``, averaged over its nodes if it has several. Raises ConfigError."""
    if not run.exists() and not refers_to_best(run):
        raise ConfigError(
            f"run.init_from = {run}: there is no such run on this machine. Copy it, or start this "
            "node without --init-from: one node that has the weights gives them to all others."
        )
    try:
        checkpoints = load_with_warnings(run)
    except Error as error:
        raise ConfigError(f"run.init_from: {error}") from None
    furthest = max(checkpoints, key=lambda checkpoint: checkpoint.summary.cluster_env_steps)
    manifest = manifest_of(furthest)
    network = upgraded_description(str(furthest.state.get("network", "")), manifest)
    parameters = mean_parameters(checkpoints)
    return InitialWeights(run, network, parameters, wrapper_states_of(checkpoints), manifest, furthest.path)
