"""``zpala env list``: lists the Atari games and the other names in Gymnasium's registry."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

import ale_py
import gymnasium
from ale_py import roms

from zpala.errors import ConfigError, suggest_names
from zpala.simulators.names import PACKAGE_EXAMPLE

CUSTOM = (
    "module:factory or path/to/file.py:factory; the factory returns a gymnasium.Env, a VectorEnv "
    "or a pettingzoo.ParallelEnv"
)


@dataclass(frozen=True, slots=True)
class Listing:
    atari: dict[str, list[str]]  # the Gymnasium ids of each game, the newest first
    gymnasium: list[str]

    def text(self) -> str:
        lines = []
        if self.atari:
            lines.append("Atari: all names of a game mean the same; frame skip and sticky actions are settings\n")
            lines += [f"  {game:<20} {''.join(ids[:1])}".rstrip() for game, ids in self.atari.items()]
            lines.append("")
        if self.gymnasium:
            lines.append("Gymnasium: 'zpala env check ID' shows the spaces, or a missing package\n")
            lines += [f"  {name}" for name in self.gymnasium]
            lines.append("")
        lines.append(f"Environments of other packages: package:ID, such as {PACKAGE_EXAMPLE}.")
        lines.append(f"Your own: {CUSTOM}.")
        return "\n".join(lines)

    def json(self) -> str:
        return json.dumps({**asdict(self), "custom": CUSTOM}, indent=2)


def listing(word: str = "") -> Listing:
    """Lists the environments with ``word`` in any of their names, ignoring case."""
    games: dict[str, list[str]] = {game: [] for game in sorted(roms.get_all_rom_ids())}
    others = []
    for name in sorted(gymnasium.registry, key=lambda name: (not name.startswith("ALE/"), name)):
        spec = gymnasium.registry[name]
        if not str(spec.entry_point).startswith(ale_py.__name__):
            others.append(name)
        elif spec.kwargs.get("obs_type") != "ram":
            games[spec.kwargs["game"]].append(name)

    def matches(*names: str) -> bool:
        return any(word.lower() in name.lower() for name in names)

    atari = {game: ids for game, ids in games.items() if matches(game, *ids)}
    ids = list(filter(matches, others))
    if not atari and not ids:
        raise ConfigError(
            f"no installed environment has {word!r} in its name. {suggest_names(word, [*games, *others])}"
        )
    return Listing(atari, ids)
