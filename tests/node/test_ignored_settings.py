"""A value of the user that has no effect gets one warning; values of presets and defaults get none."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.rl.rollouts import network_of, spec
from zpala.config.precedence import load_config
from zpala.config.task_preset import CONTINUOUS_PRESET
from zpala.config.toml_files import preset_names
from zpala.gossip.hosts import parse_hosts
from zpala.node.setup.ignored_settings import advice_on_algorithm, better_option, warn_of_ignored_settings
from zpala.rl.action_spaces import Box

IMAGES = spec((1, 8, 8), "uint8")
VECTORS = spec()


def warned_of(
    settings: dict[str, object], folder: Path, caplog: pytest.LogCaptureFixture, *, images: bool
) -> list[str]:
    """The settings of which a node warns that reads them from the resolved config.toml, as the nodes of launch do."""
    file = folder / "config.toml"
    file.write_text(load_config(None, settings).to_toml())
    config = load_config(file, {})
    environment = IMAGES if images else VECTORS
    network = network_of(environment, hidden_sizes=(4,))
    caplog.clear()
    warn_of_ignored_settings(config, network, parse_hosts("127.0.0.1:5670\n", "hosts.txt"))
    return [message.split()[0] for message in caplog.messages]


@pytest.mark.parametrize(
    ("name", "value", "ignored_with", "used_with"),
    [
        ("algorithm.initial_square_average", 0.5, {}, {"algorithm.optimizer": "rmsprop_tf"}),
        (
            "algorithm.min_train_frequency",
            2.0,
            {"algorithm.name": "dqn", "run.deterministic": True},
            {"algorithm.name": "dqn"},
        ),
        (
            "algorithm.final_epsilons",
            [0.3],
            {"algorithm.name": "nstep_q", "algorithm.epsilon": 0.1},
            {"algorithm.name": "nstep_q"},
        ),
        ("algorithm.epsilon", [1.0, 0.2], {"preset": "nstep_q-atari"}, {"algorithm.name": "nstep_q"}),
        ("gossip.max_staleness", 3, {"gossip.enabled": False}, {}),
        ("run.eval_episodes", 3, {}, {"run.eval_every": 100}),
    ],
)
def test_a_setting_that_depends_on_another(
    name: str,
    value: object,
    ignored_with: dict[str, object],
    used_with: dict[str, object],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert warned_of({**ignored_with, name: value}, tmp_path, caplog, images=False) == [name]
    assert warned_of({**used_with, name: value}, tmp_path, caplog, images=False) == []


def test_settings_that_depend_on_the_network(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    settings: dict[str, object] = {"network.hidden_sizes": [8]}
    assert warned_of(settings, tmp_path, caplog, images=True) == ["network.hidden_sizes"]
    assert warned_of(settings, tmp_path, caplog, images=False) == []


@pytest.mark.slow
@pytest.mark.parametrize("images", [False, True])
def test_presets_and_defaults_cause_no_warning(images: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert warned_of({"algorithm.name": "sac"}, tmp_path, caplog, images=images) == []
    for preset in preset_names():
        assert warned_of({"preset": preset, "algorithm.optimizer": "adam"}, tmp_path, caplog, images=images) == [], (
            preset
        )


def test_with_images_the_critics_of_sac_use_the_hidden_sizes(caplog: pytest.LogCaptureFixture) -> None:
    config = load_config(None, {"algorithm.name": "sac", "network.hidden_sizes": [8]})
    environment = replace(IMAGES, actions=Box((-1.0,), (1.0,)))
    network = network_of(environment, "twin_critics", hidden_sizes=(8,), activation="relu")
    warn_of_ignored_settings(config, network, parse_hosts("127.0.0.1:5670\n", "hosts.txt"))
    assert not caplog.messages


@pytest.mark.parametrize(
    ("settings", "bound", "option"),
    [
        ({}, 1.0, "--preset sac-simulator"),
        ({}, float("inf"), "--algorithm ppo"),
        ({"algorithm.name": "a2c"}, 1.0, None),
        ({"preset": "cartpole"}, 1.0, None),
        ({"environment.id": "Pendulum-v1", "algorithm.lr": 0.1}, 1.0, f"--preset {CONTINUOUS_PRESET}"),
    ],
)
def test_only_the_default_algorithm_gets_advice(settings: dict[str, object], bound: float, option: str | None) -> None:
    config = load_config(None, {"environment.id": "examples.custom_env:make", **settings})
    lines = advice_on_algorithm(config, better_option(config, replace(spec((3,)), actions=Box((-bound,), (bound,)))))
    assert [line.partition("add ")[2] for line in lines] == ([option] if option else [])
