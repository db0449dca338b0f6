"""The rendezvous through a shared folder in its simulation, and mutants of it that the simulation must catch."""

import inspect
import textwrap
from collections import Counter
from typing import Any

import pytest

from tests.sim.rendezvous import FAULTS, Violation, World
from zpala.errors import ExitCode
from zpala.node.setup import rendezvous_client
from zpala.node.setup.rendezvous_client import RendezvousClient, RendezvousFailureDetector

# Each mutant replaces a piece of one function's source. The last field is a seed that catches it quickly.
MUTANTS = {
    "takes the rank of a live process": (rendezvous_client, "_has_ended", "earlier.exit_code is not None", "True", 3),
    "ignores a lost race for a rank": (
        RendezvousClient,
        "register",
        "create(self._entry)",
        "create(self._entry) or 1",
        61,
    ),
    "runs beside its successor": (RendezvousClient, "poll", "> own.start:", "> own.start + 99:", 20),
    "trains on behind a firewall": (RendezvousClient, "poll", "elif not self._entry.has_met", "elif False", 61),
    "hides new nodes from the protocol": (RendezvousClient, "poll", "if self._proxy is not None", "if False", 0),
    "gives up before files arrive": (
        RendezvousFailureDetector,
        "unreachable",
        "> peer.missed_since + self._patience_s",
        "> 0",
        0,
    ),
}


def test_the_guarantees_hold() -> None:
    assert World(1).run()["exit status 0"]


@pytest.mark.slow
def test_a_process_that_thaws_during_its_start_does_not_displace_its_successor() -> None:
    world = World(1288)
    world.run()
    assert any("n0.3: thawed" in line for line in world.trace)


@pytest.mark.slow
def test_a_seed_gives_the_same_run_again() -> None:
    first, second = World(3), World(3)
    assert first.run() == second.run()
    assert first.trace == second.trace


@pytest.mark.slow
def test_the_guarantees_hold_under_all_faults() -> None:
    counts = sum((World(seed).run() for seed in range(56, 66)), Counter[str]())
    ends = [f"exit status {code}" for code in (ExitCode.NETWORK, ExitCode.DUPLICATE)]
    assert not [event for event in (*FAULTS, *ends, "race for a rank") if not counts[event]]


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_simulation_catches_a_mutant(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, old, new, first_seed = MUTANTS[mutant]
    source = textwrap.dedent(inspect.getsource(getattr(owner, name)))
    assert source.count(old) == 1
    definitions: dict[str, Any] = {}
    exec(source.replace(old, new), vars(rendezvous_client), definitions)  # noqa: S102
    monkeypatch.setattr(owner, name, definitions[name])
    with pytest.raises(Violation):  # A change of the protocol changes the course of a seed, so others follow.
        _ = [World(seed).run() for seed in range(first_seed, first_seed + 100)]
