"""Finds the differences between two variants of a study that neither of them names."""

from collections.abc import Collection
from typing import NamedTuple

from zpala.config.cli_options import setting_names, with_separate_entries
from zpala.config.precedence import CHOOSING, DERIVED
from zpala.runs.manifest import PLAN_SETTINGS, Differences, Manifest
from zpala.system.user_code.references import comparable_name

_BUDGET = {"run.total_env_steps", "run.time"}


class Experiment(NamedTuple):
    """A variant on one environment, as a command describes it or as a run has begun."""

    variant: str
    named: Collection[str]  # the names of the variant's own settings, and "nodes" if it has its own number of nodes
    shared: Collection[str]  # the names of the settings that the user gave for all variants
    manifest: Manifest
    nodes: int

    @property
    def env(self) -> str:
        return comparable_name(self.manifest.settings["environment.id"])

    @property
    def given(self) -> set[str]:
        return setting_names([*self.named, *self.shared])


def setting_differences(before: Experiment, now: Experiment) -> Differences:
    """Returns the differences that affect the results: in settings, spaces and code, without the seed."""
    differences = before.manifest.code_differences(now.manifest)
    for name, values in before.manifest.local_differences(now.manifest).items():
        if name in PLAN_SETTINGS and name in before.given | now.given and name in before.manifest.settings:
            differences[name] = values
    if before.env != now.env:  # Another environment may get other defaults, and has its own spaces and files.
        names = before.given | now.given | (before.manifest.sources.keys() & now.manifest.sources.keys())
        differences = {name: differences[name] for name in sorted(differences.keys() & names - {"environment.id"})}
    differences.pop("run.seed", None)
    for name in differences.keys() & before.manifest.checksums().keys() & now.manifest.checksums().keys():
        differences[name] = ("original", "edited")
    return differences


def unnamed_differences(before: Experiment, now: Experiment) -> Differences:
    """Returns the differences between two variants that neither names, and that follow from nothing that they name."""
    named = {*before.named, *now.named}
    named |= {derived for name in named for derived in DERIVED.get(name, ())}
    unnamed = before.manifest.settings.keys() - named
    if named & {*CHOOSING, "environment.id"}:  # Another preset has other settings, but must not decide the budget.
        unnamed &= {*setting_names([*before.shared, *now.shared]), *(() if "environment.id" in named else _BUDGET)}
        if before.manifest.settings["algorithm.name"] != now.manifest.settings["algorithm.name"]:
            # A run file's values for one algorithm don't apply to another.
            unnamed = {name for name in unnamed if not name.startswith(("algorithm.", "network."))}
    differences = setting_differences(before, now)
    has_same_task = before.env == now.env and not any(name.startswith("environment.") for name in differences)
    if has_same_task and before.manifest.task != now.manifest.task:
        return {"the environment's code": ("original", "edited")}
    # A variant that names one entry of a table doesn't name the others.
    old, new = (
        with_separate_entries({name: differences[name][side] for name in differences.keys() & unnamed})
        for side in (0, 1)
    )
    names = sorted((old.keys() | new.keys()) - named)
    return {name: (old.get(name), new.get(name)) for name in names if repr(old.get(name)) != repr(new.get(name))}
