"""A new run from the weights of an earlier one: the parts that it takes, and errors for those that don't fit."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from tests.rl.rollouts import network_of, spec
from zpala.errors import ConfigError
from zpala.node.init_from import Weights, were_replaced_by_peer
from zpala.rl.models.networks import Network
from zpala.runs.record import Record

RECORD = Record(task="", settings={}, spaces={}, versions={}, sources={}, objects={})


def network(inputs: int = 3, actions: int = 2, **options: object) -> Network:
    return network_of(spec((inputs,), num_actions=actions), name="mlp", hidden_sizes=(4, 4), **options)  # type: ignore[arg-type]


def weights(of: Network) -> Weights:
    return Weights(
        Path("old"), of.describe(), {name: each.detach().numpy() for name, each in of.named_parameters()}, (), RECORD
    )


def test_an_equal_network_takes_everything() -> None:
    old = weights(network())
    chosen = old.chosen(network(), ())
    assert chosen.keys() == old.parameters.keys()
    assert all(np.array_equal(tensor, old.parameters[name]) for name, tensor in chosen.items())


def test_parameters_of_another_start_are_told_from_learned_ones() -> None:
    initial = weights(network()).chosen(network(), ())
    learned = {name: tensor + 0.05 for name, tensor in initial.items()}
    other = network_of(spec(), seed=2, name="mlp", hidden_sizes=(4, 4))
    assert not were_replaced_by_peer(learned, initial)
    assert were_replaced_by_peer(dict(other.named_parameters()), initial)


@pytest.mark.parametrize(
    ("new", "wrong", "parts"),
    [
        ({"actions": 5}, "policy.bias 2 -> 5, policy.weight 2x4 -> 5x4", "critic,trunk,value"),
        (
            {"inputs": 9},
            "critic.hidden.0.weight 4x3 -> 4x9, trunk.hidden.0.weight 4x3 -> 4x9",
            "critic.hidden.1,policy,trunk.hidden.1,value",
        ),
        ({"heads": "action_values"}, "advantage.bias missing -> 2, .*critic.hidden.0.bias 4 -> missing", "trunk"),
        ({"separate_critic": False}, "critic.hidden.0.bias 4 -> missing", "policy,trunk,value"),
        ({"normalize_observations": True}, "inputs.normalizer.origin missing -> 3", "critic,policy,trunk,value"),
    ],
)
def test_parts_that_do_not_fit_are_named_with_both_shapes_and_the_others_can_be_taken(
    new: dict[str, object], wrong: str, parts: str
) -> None:
    old, other = weights(network()), network(**new)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=wrong) as error:
        old.chosen(other, ())
    assert f"({old.network}) doesn't fit that of this run ({other.describe()})" in str(error.value)
    assert str(error.value).endswith(f"--set run.init_parts={parts}")
    names = old.chosen(other, parts.split(",")).keys()
    assert names
    assert all(name.startswith(tuple(parts.split(","))) for name in names)


def test_equal_shapes_with_another_meaning_must_be_allowed() -> None:
    old = weights(network())
    other = network_of(spec(), name="mlp", hidden_sizes=(4, 4), activation="relu")
    with pytest.raises(ConfigError, match=r"3-4-4 tanh.*3-4-4 relu"):
        old.chosen(other, ())
    assert old.chosen(other, ["*"]).keys() == old.parameters.keys()


def test_a_pattern_without_a_match_lists_the_names() -> None:
    with pytest.raises(ConfigError, match=r"run.init_parts: 'trnk' .*critic.hidden.0.bias, "):
        weights(network()).chosen(network(), ["trnk"])
