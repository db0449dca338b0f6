"""The presets: their sources, and their agreement with the papers."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.config.helpers import error_of, write
from zpala.config.precedence import load_config
from zpala.config.sections import fields
from zpala.config.toml_files import preset_names
from zpala.environments.stepping.preflight import find_format
from zpala.rl.models.networks import build_network

PRESETS = Path(__file__).parents[2] / "zpala/config/presets"


def test_a_preset_that_does_not_exist(tmp_path: Path) -> None:
    assert "Did you mean cartpole or " in error_of(write(tmp_path, 'preset = "cartpol"\n'))
    assert error_of(overrides={"preset": "x"}).startswith("--preset")


@pytest.mark.parametrize("name", preset_names())
def test_every_value_of_a_preset_has_its_source_beside_it(name: str) -> None:
    for line in (PRESETS / f"{name}.toml").read_text().splitlines():
        if "=" in line and not line.startswith("#") and line != 'name = "a2c"':
            assert re.search(r"=.*\S\s+# \S", line), line


def test_presets_set_no_field_that_a_run_file_could_not_unset() -> None:
    optional = {name for name, field in fields() if field.default is None}
    for name in preset_names():
        tree = tomllib.loads((PRESETS / f"{name}.toml").read_text())
        assert not {f"{section}.{field}" for section, table in tree.items() for field in table} & optional


@pytest.mark.parametrize(
    ("settings", "preset"),
    [
        ({}, "pala"),
        ({"environment.id": "qbert", "algorithm.lr": 1e-3}, "pala"),
        ({"preset": "gala"}, "gala"),
        ({"algorithm.name": "a2c"}, None),
        ({"network.name": "nature_cnn"}, "pala"),
        ({"environment.id": "ale_py:ALE/Pong-v5"}, "pala"),
        ({"environment.id": "CartPole-v1"}, None),
    ],
)
def test_an_atari_game_gets_pala_unless_the_user_has_chosen(settings: dict[str, object], preset: str | None) -> None:
    config = load_config(None, {"environment.id": "ALE/Seaquest-v5", **settings})
    assert (config.preset, config.algorithm.optimizer == "soap") == (preset, preset == "pala")


@pytest.mark.parametrize("name", ["pala", "gala", "paac", "a2c-atari", "ppo-atari", "nstep_q-atari", "dqn-atari"])
def test_only_atari_games_get_life_loss_clipping_and_a_fading_bonus(name: str, tmp_path: Path) -> None:
    atari = load_config(None, {"preset": name, "environment.id": "qbert"})
    assert atari.environment.life_loss == (name in ("pala", "gala", "a2c-atari"))
    assert atari.algorithm.clip_rewards
    assert not getattr(atari.algorithm, "scale_rewards", False)
    assert bool(getattr(atari.algorithm, "entropy_bonus_below", None)) == (name == "pala")

    other = load_config(None, {"preset": name, "environment.id": "CarRacing-v3"})
    assert not other.environment.life_loss
    assert not other.algorithm.clip_rewards
    assert not getattr(other.algorithm, "entropy_bonus_below", None)
    assert getattr(other.algorithm, "scale_rewards", False) == (other.algorithm.name in ("a2c", "ppo"))
    assert load_config(write(tmp_path, other.to_toml()), {}).values() == other.values()


def test_the_user_can_give_any_game_the_learner_of_atari() -> None:
    settings = {"algorithm.clip_rewards": True, "algorithm.entropy_bonus_below": 0.8}
    config = load_config(None, {"preset": "pala", "environment.id": "CarRacing-v3", **settings})
    assert config.algorithm.model_dump() == load_config(None, {"preset": "pala"}).algorithm.model_dump()


def test_gala_and_paac_differ_where_their_optimisers_do() -> None:
    gala, paac = (load_config(None, {"preset": name}).algorithm for name in ("gala", "paac"))
    assert (gala.optimizer, paac.optimizer) == ("rmsprop", "rmsprop_tf")
    assert gala.optimizer_epsilon == 1e-5
    assert paac.initial_square_average == pytest.approx(1 / 5**2)
    assert paac.optimizer_epsilon == pytest.approx(0.1 / 5**2)


def test_paac_has_the_network_of_its_code() -> None:
    """Its default --arch is NIPS: 16 filters 8 x 8, 32 filters 4 x 4, and 256 units, which both heads share."""
    paac = load_config(None, {"preset": "paac"})
    spec = find_format(paac.environment).spec
    network = build_network(spec, paac.network, seed=1)
    assert network.describe() == "nips_cnn 4-16-32-2592-256 relu, policy 6, value 1"


def test_a_preset_with_another_algorithm_loses_the_settings_that_only_its_own_has() -> None:
    preset = {"preset": "sac-simulator", "environment.id": "Pendulum-v1"}
    assert load_config(None, preset).network.critic_layer_norm
    assert not load_config(None, {**preset, "algorithm.name": "ppo"}).network.critic_layer_norm
