"""Options become settings."""

import re
from pathlib import Path

import pytest

from tests.cli.helpers import Run
from zpala.config.sections import Config


def test_options_of_every_kind_reach_their_settings(run: Run, started: list[tuple[Config, Path]]) -> None:
    options = (
        "--env pong --num-envs 8 --lr [1e-3,0] --name 3 --insecure --run-dir r --env-arg size=3 --env-arg kind=small "
        "--freeze trunk,critic --freeze *.bias --target return>=475 --seed 9 --set run.seed=10"
    )
    assert run("node", "--peers", "hosts.txt", *options.split())[0] == 0
    ((config, peers),) = started
    assert peers == Path("hosts.txt")
    expected = {
        "environment.id": "pong",
        "environment.num_envs": 8,
        "algorithm.lr": [1e-3, 0.0],
        "node.name": "3",
        "node.insecure": True,
        "run.directory": "r",
        "environment.args": {"size": 3, "kind": "small"},
        "network.freeze": ["trunk", "critic", "*.bias"],
        "run.target_return": 475,
        "run.seed": 10,
    }
    assert {name: config.values()[name] for name in expected} == expected


def test_an_omitted_option_leaves_the_run_file_alone(
    run: Run, started: list[tuple[Config, Path]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZPALA_PEERS", "from-variable.txt")
    (tmp_path / "run.toml").write_text('node.insecure = true\nnetwork.freeze = ["trunk"]\n')
    assert run("node", str(tmp_path / "run.toml"))[0] == 0
    ((config, peers),) = started
    assert (peers, config.node.insecure, config.network.freeze) == (Path("from-variable.txt"), True, ("trunk",))


@pytest.mark.parametrize(
    ("option", "setting"),
    [
        ("--num-minibatches", "algorithm.minibatch_size"),
        ("--total-timesteps", "run.total_env_steps"),
        ("--target-kl", "algorithm.target_kl"),
    ],
)
def test_an_unknown_option_is_shown_its_setting(run: Run, option: str, setting: str) -> None:
    status, _, error = run("config", "show", option, "4")
    assert status == 2
    assert setting in error


def test_a_second_environment_is_refused(run):
    status, _, error = run("config", "show", "--env", "CartPole-v1", "--env=Acrobot-v1")
    assert status == 2
    assert "--env takes one value, but has CartPole-v1" in error
    assert run("config", "show", "--env", "CartPole-v1", "--env", "CartPole-v1")[::2] == (0, "")


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ("--seed 1 --seed 2", "--seed"),
        ("--seed 1 --set run.seed=2", "run.seed"),
        ("--set run.seed=1 --set run.seed=2", "run.seed"),
        ("--env-arg size=1 --env-arg size=2", "environment.args.size"),
    ],
)
def test_an_overridden_value_is_reported(run, options, name):
    status, _, error = run("config", "show", *options.split())
    assert status == 0
    assert re.fullmatch(rf"zpala: {name} is given more than once, as 1\W.*2\. Using 2\.\n", error)


def test_an_overridden_value_is_reported_for_a_trained_run_too(run, tmp_path):
    _, _, error = run("eval", str(tmp_path), "--env-arg", "size=1", "--env-arg", "size=2")
    assert "environment.args.size is given more than once" in error
