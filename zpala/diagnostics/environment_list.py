"""``zpala env list``: lists the installed environments, with their observations and actions."""

from __future__ import annotations

import json
import warnings
from collections.abc import Sequence
from dataclasses import asdict, dataclass

import ale_py
import gymnasium
from ale_py import roms

from zpala.errors import ConfigError, UnsupportedEnvironment, suggest_names
from zpala.simulators.create import create_simulator, describe_simulator
from zpala.simulators.instances import temporary_instances
from zpala.simulators.names import PACKAGE_EXAMPLE
from zpala.simulators.settings import EnvironmentConfig

CUSTOM = (
    "module:factory or path/to/file.py:factory; the factory returns a gymnasium.Env, a VectorEnv "
    "or a pettingzoo.ParallelEnv"
)


@dataclass(frozen=True, slots=True)
class Game:
    """An Atari game. ``id`` is its ROM's name; ``names`` are its Gymnasium ids, newest first."""

    id: str
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Registered:
    """An installed Gymnasium environment. ``problem`` says why zpala can't use it, or is empty."""

    id: str
    observation: str
    action: str
    problem: str


@dataclass(frozen=True, slots=True)
class Listing:
    """The result of ``zpala env list``: the installed Atari games and Gymnasium environments.

    ``not_installed`` counts the registered ids that can't be created, usually for lack of a
    package. It is 0 if the list was filtered by a word.
    """

    atari: tuple[Game, ...]
    gymnasium: tuple[Registered, ...]
    not_installed: int

    def text(self) -> str:
        """Returns one line per environment: Atari games first, then the other Gymnasium ids."""
        lines = []
        if self.atari:
            lines += [
                "Atari: all names of a game mean the same; frame skip and sticky actions are "
                "settings",
                "",
            ]
            for game in self.atari:
                newest_name = game.names[0] if game.names else ""
                lines.append(f"  {game.id:<20} {newest_name}".rstrip())
            lines.append("")
        if self.gymnasium:
            lines += ["Gymnasium", ""]
            width = max(len(entry.id) for entry in self.gymnasium)
            for entry in self.gymnasium:
                if entry.problem:
                    summary = f"not supported: {entry.problem}"
                else:
                    summary = f"observation {entry.observation}, action {entry.action}"
                lines.append(f"  {entry.id:<{width}} {summary}")
            lines.append("")
        if self.not_installed:
            lines += [
                f"{self.not_installed} more Gymnasium ids need packages that are not installed.",
                "",
            ]
        return "\n".join(
            [
                *lines,
                f"Environments of other packages: package:ID, such as {PACKAGE_EXAMPLE}.",
                f"Your own: {CUSTOM}.",
            ]
        )

    def json(self) -> str:
        """Returns the listing as one JSON document."""
        return json.dumps({**asdict(self), "custom": CUSTOM}, indent=2)


def listing(word: str = "") -> Listing:
    """Lists the installed environments with ``word`` in their names, ignoring case.

    It creates each matching Gymnasium environment once, to read its observation and action spaces.

    Raises:
        ConfigError: No name contains ``word``, or none of those environments can be created.
    """
    games = tuple(
        game
        for game in _games()
        if any(word.lower() in name.lower() for name in (game.id, *game.names))
    )
    ids = [
        name
        for name, spec in gymnasium.registry.items()
        if not str(spec.entry_point).startswith(ale_py.__name__)
    ]
    matching_ids = [name for name in ids if word.lower() in name.lower()]
    installed = [entry for entry in map(_inspect, matching_ids) if entry is not None]
    if matching_ids and not games and not installed:
        raise ConfigError(
            f"{', '.join(matching_ids)}: can't be created here. 'zpala env check "
            f"{matching_ids[0]}' tells why, such as a missing package."
        )
    if not games and not installed:
        raise ConfigError(
            f"no installed environment has {word!r} in its name. "
            f"{suggest_names(word, [*roms.get_all_rom_ids(), *ids])}"
        )
    missing = 0 if word else len(ids) - len(installed)
    return Listing(games, tuple(installed), missing)


def _games() -> Sequence[Game]:
    """Returns all Atari games, sorted, each with its Gymnasium ids except RAM variants."""
    names: dict[str, list[str]] = {rom: [] for rom in roms.get_all_rom_ids()}
    for name, spec in gymnasium.registry.items():
        if (
            str(spec.entry_point).startswith(ale_py.__name__)
            and spec.kwargs.get("obs_type", "rgb") != "ram"
        ):
            names[str(spec.kwargs["game"])].append(name)
    return [
        Game(rom, tuple(sorted(names[rom], key=lambda name: (not name.startswith("ALE/"), name))))
        for rom in sorted(names)
    ]


def _inspect(name: str) -> Registered | None:
    """Creates the Gymnasium environment ``name``, and returns its spaces and any problem with them.

    The result is None if it can't be created.
    """
    # With a worker in the settings, Gymnasium creates the single environment and not a vector.
    settings = EnvironmentConfig(id=name, workers=1)
    with warnings.catch_warnings(), temporary_instances(1) as (instance,):
        warnings.simplefilter("ignore")  # Gymnasium warns about old versions of environments.
        try:
            simulator = create_simulator(settings, instance)
        except Exception:  # Missing packages cause many types of exceptions.
            return None
        try:
            spec = describe_simulator(settings, simulator).spec
        except UnsupportedEnvironment as error:
            observation = str(simulator.observation_space).replace("\n", "")
            problem = str(error).partition(". ")[0]
            return Registered(name, observation, str(simulator.action_space), problem)
        finally:
            simulator.env.close()
        return Registered(name, spec.observation(), spec.actions.describe(), "")
