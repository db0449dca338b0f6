"""Options and variables become settings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.cli.helpers import Run
from zpala.config.sections import Config


def test_every_option_of_the_issue_reaches_its_setting(
    run: Run, started: list[tuple[Config, Path]], tmp_path: Path
) -> None:
    options = (
        "--env pong --algorithm a2c --total-env-steps 1000 --num-envs 8 --num-steps 7 --lr 1e-3 --seed 9 --device cpu --topology ring "
        "--max-staleness 32 "
        "--listen 127.0.0.1:1 --name n3 --no-gossip --wait-for 2 --start-timeout 5 --insecure --target-return 475 "
        "--set gossip.dead_s=11.0 --set network.hidden_sizes=[8] --env-arg size=3 --env-arg kind=small "
        "--init-parts trunk,critic --init-parts *.bias"
    )
    status, _, _ = run("node", "--peers", "hosts.txt", *options.split(), "--run-dir", str(tmp_path / "r"))
    assert status == 0
    ((config, peers),) = started
    assert peers == Path("hosts.txt")
    assert (config.environment.id, config.environment.num_envs, config.environment.args) == (
        "pong",
        8,
        {"size": 3, "kind": "small"},
    )
    assert (config.run.total_env_steps, config.run.seed, config.run.target_return) == (1000, 9, 475)
    assert config.run.directory == tmp_path / "r"
    assert (config.algorithm.name, config.algorithm.num_steps, config.algorithm.lr) == ("a2c", 7, 1e-3)
    assert (config.node.device, config.node.listen, config.node.name, config.node.insecure) == (
        "cpu",
        "127.0.0.1:1",
        "n3",
        True,
    )
    assert (config.gossip.topology, config.gossip.max_staleness, config.gossip.enabled) == ("ring", 32, False)
    assert (config.gossip.wait_for, config.gossip.start_timeout_s, config.gossip.dead_s) == (2, 5, 11)
    assert config.network.hidden_sizes == (8,)
    assert config.run.init_parts == ("trunk", "critic", "*.bias")


def test_node_and_launch_have_the_same_options(run: Run) -> None:
    _, node, _ = run("node", "--help")
    _, launched, _ = run("launch", "--help")

    def options(text: str) -> set[str]:
        return set(re.findall(r"--[a-z-]+", text))

    assert options(node) == options(launched) - {
        "--nodes",
        "--verbose",
        "--trust",
        "--no-resume",
        "--python",
        "--setup",
        "--export",
        "--data",
        "--detach",
        "--slurm",
        "--dry-run",
        "--seeds",
    }
    assert "--max-staleness" in node


def test_names_that_users_of_other_code_bases_know(run: Run, started: list[tuple[Config, Path]]) -> None:
    assert run("node", "--peers", "h", "--total-timesteps", "77", "--env-id", "x")[0] == 0
    config, _ = started[0]
    assert (config.run.total_env_steps, config.environment.id) == (77, "x")
    assert "--total-timesteps" not in run("node", "--help")[1]


def test_the_environment_variable_is_read(
    run: Run, started: list[tuple[Config, Path]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZPALA_PEERS", "from-variable.txt")
    monkeypatch.setenv("ZPALA_LR", "0.25")
    assert run("node")[0] == 0
    config, peers = started[0]
    assert (peers, config.algorithm.lr) == (Path("from-variable.txt"), 0.25)


@pytest.mark.parametrize(
    ("option", "setting"),
    [
        ("--num-minibatches", "algorithm.minibatch_size"),
        ("--learning-rate", "algorithm.lr"),
        ("--target-kl", "algorithm.target_kl"),
    ],
)
def test_an_unknown_option_is_shown_its_setting(run: Run, option: str, setting: str) -> None:
    status, _, error = run("config", "show", option, "4")
    assert status == 2
    assert setting in error
