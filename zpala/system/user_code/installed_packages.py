"""Finds the installed packages that the user's code depends on, such as a simulator, and their versions.

It reads imports and metadata, not ``sys.modules``. So a launcher, a node with workers and a node without them all
find the same packages.
"""

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import metadata

from zpala.system.user_code.source_discovery import imported_modules

# Gymnasium's own environments get their physics from these modules.
_ENGINES = {"gymnasium.envs.mujoco": "mujoco", "gymnasium.envs.box2d": "Box2D"}
_RECORDED_ELSEWHERE = frozenset({"zpala", "torch", "numpy", "gymnasium", "ale_py"})
# The errors for a package that is missing, or whose installation was interrupted.
_UNREADABLE = (ImportError, OSError, ValueError, KeyError, TypeError)
_TOP_LEVEL = re.compile(r"^\w+", re.MULTILINE)
_REQUIRED_NAME = re.compile(r"[\w.-]+")


def installed_versions(names: Sequence[str]) -> dict[str, str]:
    """Returns the versions of the packages that ``names`` such as "env.py:Maze" import, by package. Load them first.

    The direct requirements of these packages are included, because an environment often only wraps its solver.
    """
    modules = imported_modules(names)
    top_levels = {module.partition(".")[0] for module in modules}
    top_levels |= {engine for prefix, engine in _ENGINES.items() if any(name.startswith(prefix) for name in modules)}
    top_levels -= sys.stdlib_module_names | _RECORDED_ELSEWHERE
    providers = list(_providers(top_levels)) if top_levels else []
    versions = {}
    for name in [*providers, *(required for package in providers for required in _required_names(package))]:
        with suppress(*_UNREADABLE):
            fields = metadata.metadata(name)
            if fields["Version"]:
                versions[fields["Name"]] = fields["Version"]
    return dict(sorted(versions.items()))


def _providers(top_levels: set[str]) -> Iterator[str]:
    """Yields the names of the installed packages that provide any of these modules.

    ``metadata.packages_distributions`` is much slower, and fails if any package has damaged metadata.
    """
    for package in metadata.distributions():
        with suppress(*_UNREADABLE):
            files = package.read_text("top_level.txt") or package.read_text("RECORD") or ""
            if top_levels.intersection(_TOP_LEVEL.findall(files)) and package.name:
                yield package.name


def _required_names(package: str) -> list[str]:
    """Returns the names of a package's requirements, without those of its extras."""
    with suppress(*_UNREADABLE):
        required = [text for text in metadata.requires(package) or () if "extra" not in text.partition(";")[2]]
        return [match[0] for text in required if (match := _REQUIRED_NAME.match(text))]
    return []
