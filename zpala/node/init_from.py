"""The weights of an earlier run, from which a new one starts (``run.init_from``)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from zpala.errors import ConfigError, Error
from zpala.rl.models.flat_parameters import matching
from zpala.rl.models.networks import Network
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import refers_to_best
from zpala.runs.record import Record, check_observation_parts, warn_of_changes
from zpala.runs.trained_models import (
    load_with_warnings,
    mean_parameters,
    record_of,
    wrapper_states_of,
)
from zpala.simulators.wrapper_state import WrapperState


@dataclass(frozen=True, slots=True)
class Weights:
    """The trained parameters of an earlier run, from which a new run starts (``run.init_from``).

    Attributes:
        source: The path of the earlier run, for error messages.
        network: The description of the earlier run's network, or "" if it is unknown.
        parameters: The float32 parameters by name, including the statistics of observations.
        wrapper_states: The wrapper states of the earlier run's environments.
        record: The settings, spaces and code checksums of the earlier run.
    """

    source: Path
    network: str
    parameters: Mapping[str, NDArray[np.float32]]
    wrapper_states: Sequence[WrapperState]
    record: Record

    def compare(self, now: Record, parts: Sequence[str]) -> None:
        """Warns if the new run's setup, ``now``, differs from the one that trained these weights.

        ``parts`` has the name patterns of the parameters to load. If it is empty, all are loaded.

        Raises:
            ConfigError: The new run takes the whole network, but has another kind of observation.
        """
        if not parts:
            check_observation_parts(self.record, now, f"run.init_from: {self.source}")
        warn_of_changes(self.record, now, str(self.source))

    def chosen(self, network: Network, parts: Sequence[str]) -> dict[str, torch.Tensor]:
        """Returns the earlier run's parameters that are to be loaded into ``network``, by name.

        Args:
            parts: Name patterns that select parameters. Without any, all are selected, and both
                networks must have the same architecture.

        Raises:
            ConfigError: A selected parameter is missing in one network or has another shape, or a
                pattern matches nothing.
        """
        new_shapes = {
            name: tuple(parameter.shape) for name, parameter in network.named_parameters()
        }
        old_shapes = {name: array.shape for name, array in self.parameters.items()}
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
        if mismatches or not (parts or self.network in ("", network.describe())):
            # A layer is taken as a whole, so one parameter that doesn't fit excludes its layer.
            broken = {name.rpartition(".")[0] or name for name in {*names} - fitting}
            usable = [name for name in wanted if not {name, name.rpartition(".")[0]} & broken]
            if options := modules_of(usable, names):
                advice = f"Take only the parts that fit: --set run.init_parts={','.join(options)}"
            else:
                advice = "No part fits: start without --init-from."
            earlier = self.network or "of an earlier zpala"
            details = f": {', '.join(mismatches)}" if mismatches else ""
            raise ConfigError(
                f"run.init_from: the network of {self.source} ({earlier}) doesn't fit that of this "
                f"run ({network.describe()}){details}. {advice}"
            )
        return {name: torch.from_numpy(self.parameters[name]) for name in wanted}


@torch.no_grad()
def were_replaced_by_peer(
    current: Mapping[str, torch.Tensor], initial: Mapping[str, torch.Tensor]
) -> bool:
    """Guesses whether a peer's parameters have replaced the ``initial`` ones that this node loaded.

    It returns true if ``current`` is further from ``initial`` than half the norm of ``initial``. A
    few updates would not move the parameters that far.
    """
    names = [name for name in initial if not name.startswith(STATISTICS)]
    square_moved = sum(
        float((current[name].cpu() - initial[name]).square().sum()) for name in names
    )
    square_length = sum(float(initial[name].square().sum()) for name in names)
    return square_moved > 0.25 * square_length


def _shape(shape: Sequence[int] | None) -> str:
    """Formats a shape as "64x4", or None as "missing"."""
    return "missing" if shape is None else "x".join(map(str, shape))


def modules_of(chosen: Collection[str], names: Sequence[str], depth: int = 1) -> list[str]:
    """Shortens the parameter names ``chosen``: a module's name stands for all of its parameters.

    For example, ``head.weight`` and ``head.bias`` become ``head``.

    Args:
        chosen: The names of some parameters.
        names: The sorted names of all parameters.
        depth: The number of leading components of a dotted name by which this call groups.
    """
    modules: list[str] = []
    for module, group in groupby(names, key=lambda name: ".".join(name.split(".")[:depth])):
        members = list(group)
        if all(name in chosen for name in members):
            modules.append(module)
        elif any(name in chosen for name in members):
            modules += modules_of(chosen, members, depth + 1)
    return modules


def weights(run: Path) -> Weights:
    """Loads the trained parameters of the earlier ``run``, so that a new run can start from them.

    With several nodes' checkpoints, it takes their mean. Raises ConfigError if there is none.
    """
    if not run.exists() and not refers_to_best(run):
        raise ConfigError(
            f"run.init_from = {run}: there is no such run on this machine. Copy it, or start this "
            "node without --init-from: one node that has the weights gives them to all others."
        )
    try:
        checkpoints = load_with_warnings(run)
    except Error as error:
        raise ConfigError(f"run.init_from: {error}") from None
    network = str(checkpoints[0].state.get("network", ""))
    return Weights(
        run,
        network,
        mean_parameters(checkpoints),
        wrapper_states_of(checkpoints),
        record_of(*checkpoints),
    )
