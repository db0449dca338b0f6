import re
from pathlib import Path
from typing import Any

import gymnasium
import pytest

from tests.environments.pools import environment_spec, started
from tests.environments.test_make import play, random_policy
from tests.rl.scripted import make_levers
from zpala.environments.name_resolution import AtariGame, EnvFactory, resolve
from zpala.errors import ConfigError, UnsupportedEnvironment
from zpala.rl.action_spaces import Discrete

MODULE = "tests.rl.scripted"
SCRIPTED = Path(__file__).parents[1] / "rl" / "scripted.py"


@pytest.mark.parametrize("name", ["pong", "ALE/Pong-v5", "PongNoFrameskip-v4", "Pong-v4", "ale_py:ALE/Pong-v5"])
def test_atari_names(name: str) -> None:
    assert resolve(name) == AtariGame("pong")


def test_gymnasium_ids() -> None:
    assert resolve("CartPole-v1") == "CartPole-v1"
    assert resolve("gymnasium.envs:CartPole-v1") == "CartPole-v1"


def test_a_package_that_gymnasium_would_have_to_import_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as MinAtar, which offers its environments by an entry point and registers nothing when it is imported."""
    (tmp_path / "shelf.py").write_text(
        "import gymnasium\ndef register(): gymnasium.register('Shelf/Lever-v0', entry_point='tests.rl.scripted:make')\n"
    )
    metadata = tmp_path / "shelf-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: shelf\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[gymnasium.envs]\nShelf = shelf:register\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    assert resolve("Shelf/Lever-v0") == "Shelf/Lever-v0"


@pytest.mark.parametrize("function", ["register_envs", "register"])
def test_a_package_that_has_to_be_told_to_register_its_environments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    (tmp_path / f"with_{function}.py").write_text(
        f"import gymnasium\ndef {function}(): gymnasium.register('{function}-v0', entry_point='{MODULE}:make')\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    assert resolve(f"with_{function}:{function}-v0") == f"{function}-v0"


def test_a_package_with_the_register_function_of_gymnasium(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "attic.py").write_text("from gymnasium import register\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(ConfigError, match="registers no environment of that name"):
        resolve("attic:Chest-v0")


def test_a_factory_of_a_module_or_of_a_file() -> None:
    module, file = resolve("tests.rl.scripted:make"), resolve(f"{SCRIPTED}:make")
    assert isinstance(module, EnvFactory)
    assert isinstance(file, EnvFactory)
    assert module.name == "tests.rl.scripted:make"
    assert file.name == "scripted.py:make"
    assert environment_spec(f"{SCRIPTED}:make").actions == Discrete(2)


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("CartPol-v1", "CartPole-v1"),
        ("cartpole-v1", "CartPole-v1"),
        ("ALE/Pongg-v5", "ALE/Pong-v5"),
        ("brakout", "breakout"),
        ("zzzzzzzzzzzzz", "module:factory"),
        ("tests.rl.scripted:mak", "make"),
        ("no_such_module:make", "PYTHONPATH"),
        ("no/such/file.py:make", "not found"),
    ],
)
def test_an_unknown_name_gets_similar_names(name: str, hint: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(hint)) as caught:
        resolve(name)
    assert name in str(caught.value)


@pytest.mark.parametrize(
    ("name", "successor"),
    [
        ("BreakoutDeterministic-v4", "BreakoutNoFrameskip-v4"),
        ("ale_py:PongDeterministic-v0", "PongNoFrameskip-v0"),
        ("SpaceInvadersDeterministic-v4", "SpaceInvadersNoFrameskip-v4 --env-arg frameskip=3"),
        ("Pong-ram-v4", "Pong-v4 --env-arg obs_type=ram"),
        ("Pong-ramDeterministic-v4", "PongNoFrameskip-v4 --env-arg obs_type=ram"),
        ("ALE/Pong-ram-v5", "ALE/Pong-v5 --env-arg obs_type=ram"),
    ],
)
def test_a_retired_atari_id_names_the_same_task(name: str, successor: str) -> None:
    with pytest.raises(ConfigError, match=f"For the same task, use --env {successor}$"):
        resolve(name)


def test_an_error_inside_the_module_is_not_hidden(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken_environment.py").write_text("import a_package_that_is_missing\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"ModuleNotFoundError.*a_package_that_is_missing.*broken_environment\.py:1"):
        resolve("broken_environment:make")


def make_two_levers() -> gymnasium.Env[Any, Any]:
    """What the refusal of a pair of actions offers."""
    levers: gymnasium.Env[Any, Any] = make_levers()
    return gymnasium.wrappers.TransformAction(levers, tuple, gymnasium.spaces.MultiDiscrete([2, 3]))


def test_the_remedy_that_a_refusal_of_actions_offers_works() -> None:
    with pytest.raises(UnsupportedEnvironment, match="TransformAction"):
        environment_spec("tests.rl.scripted:make_levers")
    pool = started("tests.environments.test_name_resolution:make_two_levers", 2, seeds=[1, 2])
    _, ended = play(pool, 60, random_policy(pool.format.spec.actions))
    assert any(ended)


class Words(gymnasium.spaces.Space[str]):
    """A space of a person's own, as MiniGrid has one."""


class Reader(gymnasium.ObservationWrapper[Any, Any, Any]):
    def __init__(self) -> None:
        super().__init__(gymnasium.make("CartPole-v1"))
        self.observation_space = gymnasium.spaces.Dict(text=Words())


class ManyStates(gymnasium.ObservationWrapper[Any, Any, Any]):
    """Numbers its states, as a cube does. One hot they would fill the memory."""

    def __init__(self) -> None:
        super().__init__(gymnasium.make("CartPole-v1"))
        self.observation_space = gymnasium.spaces.Discrete(2**40)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("tests.rl.scripted:make_levers", "action space is Tuple"),
        ("tests.rl.scripted:make_mixed", r"'inner.word' is of the type Text.*FlattenObservation"),
        ("tests.rl.scripted:make_words", "observation is of the type Text"),
        ("tests.environments.test_name_resolution:ManyStates", r"more than 100,000 values.*ObservationWrapper"),
        ("tests.environments.test_name_resolution:Reader", "'text' is of the type Words.*ObservationWrapper"),
        ("tests.rl.scripted:make_nothing", "must return a gymnasium.Env"),
    ],
)
def test_unsupported_environments_are_rejected_with_the_reason(name: str, reason: str) -> None:
    with pytest.raises(UnsupportedEnvironment, match=reason) as caught:
        environment_spec(name)
    assert name in str(caught.value)


def test_disabled_autoreset_of_a_factory_is_rejected() -> None:
    with pytest.raises(UnsupportedEnvironment, match="autoreset_mode"):
        environment_spec("tests.rl.scripted:make_vector", args={"mode": "Disabled"})


def test_args_reach_the_factory_and_the_config_fingerprint() -> None:
    spec = environment_spec("tests.rl.scripted:make", args={"number": 4})
    assert spec.config_fingerprint()["environment"] == "tests.rl.scripted:make number=4"
    pool = started("tests.rl.scripted:make", 2, seeds=[0, 0], args={"number": 4})
    assert pool.row.next_observation.tolist() == [[4, 0, 0], [4, 0, 0]]


def test_arguments_in_the_name_are_refused_instead_of_ignored() -> None:
    with pytest.raises(ConfigError, match="--env-arg"):
        started("gymnasium:CartPole(sutton_barto_reward=True)", 1)
