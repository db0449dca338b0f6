"""Compares runs by everything that affects their results, and names their games and variants after the differences."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from zpala.config.cli_options import TABLES, table_of
from zpala.results.atari_scores import protocol_of, recorded_environment
from zpala.runs.checkpoints import CheckpointSummary
from zpala.runs.manifest import Manifest
from zpala.system.user_code.references import CodeReference, comparable_name

NODES = "nodes"  # the name of the number of nodes among an experiment's settings
ENVIRONMENT = "environment.id"  # For Atari, ``experiment_of`` replaces its value with the protocol.
_ALGORITHM = "algorithm.name"
_DATA = "data"
_PLANNED = "planned "  # the prefix of the plan's choices
_NOT_GIVEN = "not given"
# A run may change these settings when it resumes, but they decide its batch or its end.
_LOCAL_SETTINGS = ("node.num_envs", "node.overlap", "run.eval_patience")
_CHECKSUM_DIGITS = 8  # A file's checksum may become a part of a label.
_PICKLED = re.compile(r"object:(\w+)_[0-9a-f]{8}")  # the ``comparable_name`` of a pickled object


class Experiment(NamedTuple):
    """The facts of a run that decide which other runs repeat it with another seed."""

    variant: str
    game: str
    protocol: str
    settings: Mapping[str, str]  # ``experiment_of`` its manifest, ``plan_of`` its checkpoints, and ``NODES``
    origins: frozenset[str] = frozenset()  # see ``origins_of``


def experiment_of(manifest: Manifest) -> dict[str, str]:
    """Returns the settings, the budget, the code and the data that all seeds of an experiment share, by name.

    For Atari, the protocol (such as sticky actions) replaces the game's id, arguments and spaces, so that all games
    share one experiment.
    """
    settings = {name: value for name, value in manifest.learning().items() if name not in ("run.seed", *manifest.data)}
    settings |= {name: manifest.settings[name] for name in _LOCAL_SETTINGS if name in manifest.settings}
    settings |= {name: file.code_checksum()[:_CHECKSUM_DIGITS] for name, file in manifest.sources.items()}
    if manifest.data:  # Only runs on other machines record their data.
        settings[_DATA] = [f"{name} {file.checksum[:_CHECKSUM_DIGITS]}" for name, file in sorted(manifest.data.items())]
    if protocol := protocol_of(recorded_environment(manifest)):
        settings = {
            name: value for name, value in settings.items() if name not in (*manifest.spaces, "environment.args")
        }
        settings[ENVIRONMENT] = protocol
    texts: dict[str, str] = {}
    for name, value in settings.items():
        if name in TABLES and isinstance(value, Mapping):
            texts |= {f"{name}.{key}": _text(entry) for key, entry in value.items()}
        else:
            texts[name] = _text(value)
    return texts


def _text(value: object) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"
    return str(value).lower() if value is None or isinstance(value, bool) else str(value)


def plan_of(states: Iterable[CheckpointSummary]) -> dict[str, str]:
    """Returns the plan's choices for the nodes of a run, by name. Values that differ are joined with "and"."""
    choices: dict[str, set[str]] = {}
    for state in states:
        for name, value in state.plan.items():
            choices.setdefault(_PLANNED + name, set()).add(_text(value))
    return {name: " and ".join(sorted(values)) for name, values in choices.items()}


def origins_of(manifest: Manifest, study: object = None) -> frozenset[str]:
    """Returns the marks of a run's environment. Environments with one label are one game if they share a mark.

    A file stays the same environment if it is edited, or copied to another folder, or within one ``study``.
    """
    environment = recorded_environment(manifest)
    reference = CodeReference.parse(environment.id)
    if not reference.is_file:
        return frozenset([comparable_name(environment.id) if reference.is_stored else ""])
    checksums = [file.code_checksum() for file in manifest.sources.values() if file.path == reference.place]
    return frozenset([reference.place, *checksums, *([f"study {study}"] if study else [])])


def game_labels(runs: Sequence[Experiment], names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Returns each run's game, numbered if different environments have its label, and lines that explain the numbers.

    ``names`` has the runs' names.
    """
    environments: dict[str, list[set[str]]] = {}  # the origins of each environment, by label
    numbers = []
    for run in runs:
        known = environments.setdefault(run.game, [])
        index = next((index for index, origins in enumerate(known) if origins & run.origins), len(known))
        if index == len(known):
            known.append(set())
        known[index] |= run.origins
        numbers.append(index + 1)
    labels = []
    lines: dict[str, str] = {}
    for run, name, number in zip(runs, names, numbers, strict=True):
        labels.append(f"{run.game} #{number}" if len(environments[run.game]) > 1 else run.game)
        if labels[-1] != run.game:
            lines.setdefault(labels[-1], f"{labels[-1]} is the environment of {name}")
    return labels, list(lines.values())


def variant_labels(runs: Sequence[Experiment]) -> list[str]:
    """Returns a label for each run. Runs of one game with the same label differ only in their seeds.

    A label is the variant's name in a study, or else as few settings as tell the runs apart, such as "ppo, 4 nodes". If
    the runs of a named variant differ, as while a study is extended, it has both.
    """
    names = {
        variant: _distinguishing_settings([run for run in runs if run.variant == variant])
        for variant in {run.variant for run in runs}
    }
    labels = []
    for run in runs:
        parts = [_setting_text(name, value) for name in names[run.variant] if (value := _value(run, name)) is not None]
        labels.append(", ".join(filter(None, [run.variant, *parts])) or _setting_text(NODES, run.settings[NODES]))
    return _without_hashes(labels, runs)


def _value(run: Experiment, name: str) -> str | None:
    """Returns a setting's value, or None if the run lacks it, as when a later version of zpala has added it."""
    return run.settings.get(name, _NOT_GIVEN if table_of(name) else None)


def _distinguishing_settings(runs: Sequence[Experiment]) -> list[str]:
    """Returns the names of as few settings as tell the runs of each game apart, preferably ones with readable values.

    Different games may have different settings.
    """
    chosen = []
    if len({run.protocol for run in runs if run.protocol}) > 1:
        chosen.append(ENVIRONMENT)
    if not runs[0].variant and len({run.settings.get(_ALGORITHM) for run in runs}) > 1:
        chosen.append(_ALGORITHM)
    pickled = {name for run in runs for name, value in run.settings.items() if _PICKLED.search(value)}
    others = sorted(
        dict.fromkeys(name for run in runs for name in run.settings),
        key=lambda name: (name == "run.callbacks", name in pickled or name == _DATA or name.endswith(".py")),
    )
    for name in dict.fromkeys((ENVIRONMENT, _ALGORITHM, NODES, "preset", *others)):
        values: dict[tuple[str | None, ...], set[str]] = {}
        for run in runs:
            if (value := _value(run, name)) is not None:
                group = (run.game, *(_value(run, setting) for setting in chosen))
                values.setdefault(group, set()).add(value)
        if any(len(distinct) > 1 for distinct in values.values()):
            chosen.append(name)
    return chosen


def _setting_text(name: str, value: str) -> str:
    if name == NODES:
        return f"{value} node{'' if value == '1' else 's'}"
    if name in (ENVIRONMENT, _ALGORITHM, "network.name"):
        return value
    if name == "preset":
        return "no preset" if value == "none" else value
    return f"{name if name.endswith('.py') else name.rpartition('.')[2]} {value}"


def _without_hashes(texts: Sequence[str], runs: Sequence[Experiment]) -> list[str]:
    """Replaces the names of the pickled objects of ``runs`` by their labels, numbered if several share one."""
    objects: dict[str, dict[str, None]] = {}  # the names by label
    for run in runs:
        for match in _PICKLED.finditer(" ".join(run.settings.values())):
            objects.setdefault(match[1], {})[match[0]] = None

    def label(match: re.Match[str]) -> str:
        names = list(objects.get(match[1], ()))
        return f"{match[1]} #{names.index(match[0]) + 1}" if len(names) > 1 and match[0] in names else match[1]

    return [_PICKLED.sub(label, text) for text in texts]


def describe_variants(runs: Sequence[Experiment], labels: Sequence[str]) -> list[str]:
    """Returns lines with all that each label changes against the first one, which is the baseline."""
    examples: dict[str, dict[str, Experiment]] = {}  # by label and game
    for run, label in zip(runs, labels, strict=True):
        examples.setdefault(label, {}).setdefault(run.game, run)
    lines = []
    for label, by_game in list(examples.items())[1:]:
        games: dict[str, list[str]] = {}  # by their changes
        for game, run in by_game.items():
            if baseline := examples[labels[0]].get(game):
                games.setdefault(_changes(baseline, run), []).append(game)
        for changes, names in games.items():
            subject = label if len(games) == 1 else f"{label} on {', '.join(names)}"
            lines.append(f"{subject} changes {changes or 'nothing'}")
    return _without_hashes(lines, runs)


def _changes(baseline: Experiment, run: Experiment) -> str:
    changes = []
    for name in dict.fromkeys([*run.settings, *baseline.settings]):
        before, now = _value(baseline, name), _value(run, name)
        if (
            before is None
            and name.startswith("algorithm.")
            and baseline.settings[_ALGORITHM] != run.settings[_ALGORITHM]
        ):
            changes.append(f"{name} to {now}")
        elif None not in (before, now) and before != now:
            changes.append(f"{name} from {before} to {now}")
    return "; ".join(changes)


def differences_between_games(runs: Sequence[Experiment], labels: Sequence[str]) -> list[str]:
    """Returns a sentence for each setting that differs between the Atari games of a label, which share a summary."""
    games: dict[tuple[str, str], dict[str, dict[str, None]]] = {}  # by label and setting, then by value
    for run, label in zip(runs, labels, strict=True):
        if run.protocol:
            for name, value in run.settings.items():
                games.setdefault((label, name), {}).setdefault(value, {})[run.game] = None
    sentences = []
    for (label, name), games_by_value in games.items():
        if len(games_by_value) > 1:
            values = "; ".join(f"{value} for {', '.join(names)}" for value, names in games_by_value.items())
            sentences.append(f"the games of {label} differ in {name}: {values}")
    return _without_hashes(sentences, runs)
