"""Knows the earlier formats of a run, and translates them while they are read. It never changes a file.

A setting that is added needs no migration if its default keeps the earlier behaviour, and neither does a changed
default or preset: see ``Manifest.given``. For any other change, raise ``FORMAT_VERSION``, and add a step to
``upgraded_settings`` or ``upgraded_fields``. tests/runs/test_older_formats.py opens real runs of each format.
"""

import functools
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from zpala.config.precedence import IMAGE_PRESET, names_that_differ
from zpala.config.toml_files import toml_tables
from zpala.environments.name_resolution import is_atari
from zpala.rl.observation_layout import IMAGE_MIN

# The preset pala is the only difference between the defaults of the formats 5 and 6.
_PALA_OF_FORMAT_5 = {
    "algorithm.entropy_coefficient": 0.01,
    "algorithm.entropy_bonus_below": None,
    "algorithm.value_coefficient": 0.5,
    "algorithm.max_grad_norm": 0.5,
    "algorithm.lr": [1.5e-3, 0.0],
    "algorithm.critic_lr_factor": 0.25,
    "algorithm.scale_with_nodes": True,
}


class StoredRun(Protocol):
    """The fields of a ``Manifest`` that migrations read."""

    @property
    def format_version(self) -> int: ...
    @property
    def settings(self) -> Mapping[str, Any]: ...
    @property
    def spaces(self) -> Mapping[str, str]: ...
    @property
    def workers(self) -> int: ...
    @property
    def task_preset(self) -> str | None: ...
    @property
    def given(self) -> Mapping[str, Any]: ...


def upgraded_fields(run: StoredRun, chosen: Collection[str]) -> dict[str, Any]:
    """Returns today's values for those fields of a stored manifest that its format lacked or meant otherwise.

    Until format 7, a run didn't record the settings that the user gave. Those that differed from the defaults take
    their place. Format 7 lists them as ``chosen``.
    """
    fields: dict[str, Any] = {"settings": upgraded_settings(run.settings, run, run.format_version)}
    if run.format_version <= 6:
        fields["first_format"] = run.format_version
        chosen = names_that_differ(run.settings, _defaults_until_format_6(run))
    if run.format_version <= 7:
        given = {name: value for name, value in fields["settings"].items() if name in chosen and name != "preset"}
        fields["given"] = given
        if is_atari(str(run.settings.get("environment.id"))):
            fields["task_preset"] = IMAGE_PRESET
    return fields


def has_preset_of_command(run: StoredRun, given: Collection[str]) -> bool:
    """Returns whether ``run``, of a format until 7, may be that of a command that names no preset.

    ``given`` has the names of the command's settings.
    """
    if "run.init_from" in given:
        return True
    preset = run.settings.get("preset")
    is_game = is_atari(str(run.settings.get("environment.id")))
    if preset is None:  # In those versions, other settings declined the preset of the task.
        declining = ("algorithm.name", "network.name") if is_game else ("algorithm.", "network.")
        return run.task_preset is None or any(name.startswith(declining) for name in given)
    # A preset that the task has chosen differs from the named one in this setting.
    adapted = {IMAGE_PRESET: "run.total_env_steps", "ppo-mujoco": "environment.wrappers"}.get(preset)
    return preset == run.task_preset and (is_game or adapted is None or adapted in {*run.given, *given})


def upgraded_settings(settings: Mapping[str, Any], run: StoredRun, format_version: int) -> dict[str, Any]:
    """Returns the settings that mean today what ``settings`` meant to ``run`` in ``format_version``."""
    upgraded = dict(settings)
    if format_version <= 6 and _has_depth_images(run):
        upgraded.setdefault("environment.depth_images", False)
    if format_version <= 5:
        upgraded.setdefault("run.eval_stochastic", False)
        if settings.get("network.name") == "small_cnn" and _has_images(run):
            upgraded["network.name"] = "plain_cnn"
        if _had_growing_batch(settings, run):
            upgraded["algorithm.scale_with_nodes"] = "growing_batch"
    return upgraded


def upgraded_description(network: str, run: StoredRun) -> str:
    """Returns today's form of a checkpoint's description of its ``network``."""
    return network.replace("small_cnn", "plain_cnn") if run.format_version <= 5 else network


def is_retracted(node: Path, env_steps: int) -> bool:
    """Returns whether a node of format 5 has withdrawn its evaluation at ``env_steps``, because of wrong rewards."""
    with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
        return bool(env_steps <= json.loads((node / "retraction.json").read_bytes())["env_steps"])
    return False


def _had_growing_batch(settings: Mapping[str, Any], run: StoredRun) -> bool:
    """Returns whether format 5 chose the growing batch: for A2C or n-step Q-learning with SOAP on slow environments."""
    # The user's subclasses have other names, so their settings identify them.
    is_a2c = "algorithm.gae_lambda" in settings and "algorithm.epochs" not in settings
    return (
        (is_a2c or "algorithm.final_epsilons" in settings)
        and settings.get("algorithm.optimizer") == "soap"
        and settings.get("algorithm.scale_with_nodes") is True
        and (run.workers > 0 or _has_images(run))
    )


def _has_images(run: StoredRun) -> bool:
    """Returns whether the observations of ``run`` contain an image. Without a preflight check, it assumes so."""
    # A grey image has equal and finite bounds.
    return not run.spaces or any(axes > 2 or not re.search(r"\(|inf", bounds) for axes, bounds in _large_arrays(run))


def _has_depth_images(run: StoredRun) -> bool:
    """Returns whether ``run`` observes a table without an upper bound. Without a preflight check, it assumes so."""
    unbounded = r"from [-+.e0-9]+ to (inf|[.0-9]+e\+)"
    return not run.spaces or any(axes == 2 and re.match(unbounded, bounds) for axes, bounds in _large_arrays(run))


def _large_arrays(run: StoredRun) -> Iterator[tuple[int, str]]:
    """Yields the number of axes and the bounds of each observed Box that is large enough for an image."""
    for name, space in run.spaces.items():
        if name.startswith("observation") and (box := re.match(r"Box\[([0-9, ]*)\] (.*)", space)):
            sides = [int(side) for side in re.findall("[0-9]{1,9}", box[1])]
            if sum(side >= IMAGE_MIN for side in sides) >= 2:
                yield len(sides), box[2]


def _defaults_until_format_6(run: StoredRun) -> dict[str, Any]:
    """Returns the values that the version of ``run`` gave to the settings that a command left out."""
    tables = _defaults_of_format_6()
    preset = str(run.settings.get("preset"))
    algorithm = str(run.settings.get("algorithm.name"))
    defaults: dict[str, Any] = {"algorithm.name": "a2c"}
    for table in (tables["defaults"], tables["algorithms"].get(algorithm, {}), tables["presets"].get(preset, {})):
        defaults |= {f"{section}.{name}": value for section in table for name, value in table[section].items()}
    if run.format_version == 5 and preset == "pala":
        defaults |= _PALA_OF_FORMAT_5
    return defaults


@functools.cache
def _defaults_of_format_6() -> Any:
    return toml_tables(Path(__file__).with_name("defaults_of_format_6.toml").read_text(encoding="utf-8"))
