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
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.models.flat_parameters import matching
from zpala.rl.models.networks import Network
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import names_best
from zpala.runs.record import Record, refuse_other_parts, warn_of_changes
from zpala.runs.trained_models import (
    learned_of,
    load_with_warnings,
    mean_parameters,
    record_of,
)


@dataclass(frozen=True, slots=True)
class Weights:
    """What a new run takes from an earlier one.

    Attributes:
        source: the earlier run, for errors.
        network: ``Network.describe()`` of that time; "" if it is unknown.
        parameters: f32 by name, with the statistics of observations.
        learned: by the wrappers of its environments.
        record: The record of the earlier run.
    """

    source: Path
    network: str
    parameters: Mapping[str, NDArray[np.float32]]
    learned: Sequence[Learned]
    record: Record

    def compare(self, now: Record, parts: Sequence[str]) -> None:
        """Logs what has changed in the new run. Raises ConfigError if it takes the whole network for another kind of observation."""
        if not parts:
            refuse_other_parts(self.record, now, f"run.init_from: {self.source}")
        warn_of_changes(self.record, now, str(self.source))

    def chosen(self, network: Network, parts: Sequence[str]) -> dict[str, torch.Tensor]:
        """The parameters that a new network takes over.

        Args:
            network: the new one.
            parts: patterns, see ``matching``; without any, both networks must be equal.
        Raises:
            ConfigError: a chosen parameter is missing on one side or has another shape, or a pattern matches nothing.
        """
        here = {name: tuple(parameter.shape) for name, parameter in network.named_parameters()}
        there = {name: array.shape for name, array in self.parameters.items()}
        names = sorted({*here, *there})
        try:
            wanted = matching(names, parts) if parts else names
        except ValueError as error:
            raise ConfigError(f"run.init_parts: {error}") from None
        fitting = {name for name in names if here.get(name) == there.get(name)}
        wrong = [
            f"{name} {_shape(there.get(name))} -> {_shape(here.get(name))}"
            for name in wanted
            if name not in fitting
        ]
        if wrong or not (parts or self.network in ("", network.describe())):
            # layers, which are taken as a whole
            broken = {name.rpartition(".")[0] or name for name in {*names} - fitting}
            options = modules_of(
                [name for name in wanted if not {name, name.rpartition(".")[0]} & broken], names
            )
            raise ConfigError(
                f"run.init_from: the network of {self.source} ({self.network or 'of an earlier zpala'}) doesn't fit that of this run "
                f"({network.describe()}){': ' if wrong else ''}{', '.join(wrong)}. "
                + (
                    f"Take only the parts that fit: --init-parts {','.join(options)}"
                    if options
                    else "No part fits: start without --init-from."
                )
            )
        return {name: torch.from_numpy(self.parameters[name]) for name in wanted}


@torch.no_grad()
def are_others(now: Mapping[str, torch.Tensor], initial: Mapping[str, torch.Tensor]) -> bool:
    """Whether the parameters ``now`` are not ``initial`` after some updates, but those of another start."""
    learnt = [name for name in initial if not name.startswith(STATISTICS)]
    square_moved = sum(float((now[name].cpu() - initial[name]).square().sum()) for name in learnt)
    return square_moved > 0.25 * sum(float(initial[name].square().sum()) for name in learnt)


def _shape(shape: Sequence[int] | None) -> str:
    return "missing" if shape is None else "x".join(map(str, shape))


def modules_of(chosen: Collection[str], names: Sequence[str], depth: int = 1) -> list[str]:
    """The shortest list of modules and parameters that covers ``chosen`` and no other of the sorted ``names``."""
    found: list[str] = []
    for module, group in groupby(names, key=lambda name: ".".join(name.split(".")[:depth])):
        members = list(group)
        if all(name in chosen for name in members):
            found.append(module)
        elif any(name in chosen for name in members):
            found += modules_of(chosen, members, depth + 1)
    return found


def weights(run: Path) -> Weights:
    """The weights of ``run``, see ``agents``, for ``run.init_from``. Raises ConfigError if there are none."""
    if not run.exists() and not names_best(run):
        raise ConfigError(
            f"run.init_from = {run}: there is no such run on this machine. Copy it, or start this node without --init-from: one node that "
            "has the weights gives them to all others."
        )
    try:
        checkpoints = load_with_warnings(run)
    except Error as error:
        raise ConfigError(f"run.init_from: {error}") from None
    network = str(checkpoints[0].state.get("network", ""))
    return Weights(
        run, network, mean_parameters(checkpoints), learned_of(checkpoints), record_of(*checkpoints)
    )
