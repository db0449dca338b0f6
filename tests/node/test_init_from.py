"""A new run from the weights of an earlier one: the parts that it takes, and errors for those that don't fit."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.environments.pools import environment_spec
from tests.results.test_evaluate import configure
from tests.results.test_video import untrained
from tests.rl.rollouts import network_of, spec
from zpala import evaluate
from zpala.errors import ConfigError
from zpala.node.state.init_from import InitialWeights
from zpala.node.state.restore import check_resumable
from zpala.rl.models.networks import Network, build_network
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.manifest import Manifest
from zpala.runs.trained_models import manifest_of

MANIFEST = Manifest(task="", settings={}, spaces={}, versions={}, sources={}, objects={})
CRITIC = "critic.hidden.0,critic.hidden.1"
TRUNK = "trunk.hidden.0,trunk.hidden.1"


def network(inputs: int = 3, actions: int = 2, **options: object) -> Network:
    environment = spec((inputs,), num_actions=actions)
    return network_of(environment, name="mlp", hidden_sizes=(4, 4), **options)  # type: ignore[arg-type]


def weights(of: Network) -> InitialWeights:
    parameters = {name: parameter.detach().numpy() for name, parameter in of.named_parameters()}
    return InitialWeights(Path("old"), of.describe(), parameters, (), MANIFEST, Path("old/nodes/n0/checkpoints/final"))


def test_an_equal_network_takes_everything() -> None:
    old = weights(network())
    chosen = old.chosen(network(), ()).parameters
    assert chosen.keys() == old.parameters.keys()
    assert all(np.array_equal(tensor, old.parameters[name]) for name, tensor in chosen.items())


@pytest.mark.parametrize(
    ("new", "wrong", "parts"),
    [
        ({"actions": 5}, "policy.bias 2 -> 5, policy.weight 2x4 -> 5x4", f"{CRITIC},{TRUNK},value"),
        (
            {"inputs": 9},
            "critic.hidden.0.weight 4x3 -> 4x9, trunk.hidden.0.weight 4x3 -> 4x9",
            "critic.hidden.1,policy,trunk.hidden.1,value",
        ),
        ({"heads": "action_values"}, "advantage.bias missing -> 2, .*critic.hidden.0.bias 4 -> missing", TRUNK),
        ({"separate_critic": False}, "critic.hidden.0.bias 4 -> missing", f"policy,{TRUNK},value"),
        ({"normalize_observations": True}, "inputs.normalizer.origin missing -> 3", f"{CRITIC},policy,{TRUNK},value"),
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
    names = old.chosen(other, parts.split(",")).parameters.keys()
    assert names
    assert all(name.startswith(tuple(parts.split(","))) for name in names)


def test_equal_shapes_with_another_meaning_must_be_allowed() -> None:
    old = weights(network())
    other = network_of(spec(), name="mlp", hidden_sizes=(4, 4), activation="relu")
    with pytest.raises(ConfigError, match=r"3-4-4 tanh.*3-4-4 relu"):
        old.chosen(other, ())
    assert old.chosen(other, ["*"]).parameters.keys() == old.parameters.keys()


def test_a_pattern_without_a_match_lists_the_names() -> None:
    with pytest.raises(ConfigError, match=r"run.init_parts: 'trnk' .*critic.hidden.0.bias, "):
        weights(network()).chosen(network(), ["trnk"])


@pytest.mark.parametrize(("game", "is_taken"), [("ALE/Pong-v5", True), ("qbert", False)])
def test_only_the_same_game_takes_the_background(game: str, is_taken: bool) -> None:
    new = network_of(environment_spec("pong"), name="small_cnn", normalize_observations=True)
    old = replace(weights(new), manifest=MANIFEST.model_copy(update={"settings": {"environment.id": "pong"}}))
    names = old.adapted_to_game(old.chosen(new, ()), new, game).parameters
    assert ("inputs.normalizer.total" in names) is is_taken
    assert "trunk.hidden.weight" in names


@pytest.mark.parametrize("heads", ["actor_critic", "action_values"])
@pytest.mark.parametrize(
    ("game", "actions", "rows"),
    [
        ("ALE/Qbert-v5", 6, [0, 1, 2.5, 2, 3, 2.5]),  # NOOP, FIRE, UP, RIGHT, LEFT, DOWN
        ("ALE/DemonAttack-v5", 6, range(6)),
        ("ALE/Qbert-v5", 18, range(18)),
    ],
    ids=["other buttons", "same buttons", "full action space"],
)
def test_a_button_keeps_its_weights_in_another_game(heads: str, game: str, actions: int, rows: list[float]) -> None:
    """Space Invaders has NOOP, FIRE, RIGHT, LEFT, RIGHTFIRE and LEFTFIRE. Each row holds its action's number."""
    new = network(actions=actions, heads=heads)
    old = replace(weights(new), manifest=MANIFEST.model_copy(update={"settings": {"environment.id": "space_invaders"}}))
    head = "policy" if heads == "actor_critic" else "advantage"
    old.parameters[f"{head}.weight"].T[...] = old.parameters[f"{head}.bias"][...] = np.arange(actions)
    taken = old.adapted_to_game(old.chosen(new, ()), new, game).parameters
    assert taken[f"{head}.bias"].tolist() == taken[f"{head}.weight"][:, 0].tolist() == list(rows)
    trunk = old.adapted_to_game(old.chosen(new, ["trunk"]), new, game).parameters
    assert torch.equal(trunk["trunk.hidden.0.weight"], taken["trunk.hidden.0.weight"])


@pytest.mark.slow
def test_a_game_with_other_buttons_is_no_resume_and_warns_in_an_evaluation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = untrained(tmp_path, "space_invaders")
    checkpoint = load_checkpoint(run / "nodes/n0")
    trained = manifest_of(checkpoint)
    qbert = trained.model_copy(update={"settings": {**trained.settings, "environment.id": "qbert"}})
    new = build_network(environment_spec("qbert"), configure("qbert").network, seed=0)
    with pytest.raises(ConfigError, match=r"other buttons.*RIGHT -> UP.*--init-from"):
        check_resumable(checkpoint, qbert, new)
    evaluate(run, episodes=1, env="qbert", env_args={"max_num_frames_per_episode": 100})
    assert "RIGHT -> UP" in caplog.text
