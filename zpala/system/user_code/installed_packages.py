"""Finds the installed packages that the user's code depends on, such as a simulator, and their versions.

It reads imports and metadata, not ``sys.modules``. So a launcher, a node with workers and a node without them all
find the same packages.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib import metadata

from zpala.system.user_code.source_discovery import imported_modules

# Gymnasium's own environments get their physics from these modules.
_ENGINES = {"gymnasium.envs.mujoco": "mujoco", "gymnasium.envs.box2d": "Box2D"}
_RECORDED_ELSEWHERE = frozenset({"zpala", "torch", "numpy", "gymnasium", "ale_py"})
_REQUIRED_NAME = re.compile(r"[\w.-]+")


def installed_versions(names: Sequence[str]) -> dict[str, str]:
    """Returns the versions of the packages that ``names`` such as "env.py:Maze" import, by package. Load them first.

    The direct requirements of these packages are included, because an environment often only wraps its solver.
    """
    modules = imported_modules(names)
    top_levels = {module.partition(".")[0] for module in modules}
    top_levels |= {engine for prefix, engine in _ENGINES.items() if any(name.startswith(prefix) for name in modules)}
    top_levels -= sys.stdlib_module_names | _RECORDED_ELSEWHERE
    packages = _installed(
        package for name in sorted(top_levels) for package in _providers(tuple(sys.path)).get(name, ())
    )
    requirements = _installed(name for package in packages for name in _required_names(package))
    return {package.name: package.version for package in (*packages, *requirements)}


@functools.lru_cache(maxsize=1)  # It reads a file of every installed package.
def _providers(search_path: tuple[str, ...]) -> Mapping[str, list[str]]:
    """Returns the packages that provide each top-level module. The result is cached for one ``search_path``."""
    return metadata.packages_distributions()


def _installed(names: Iterable[str]) -> list[metadata.Distribution]:
    packages = []
    for name in filter(None, names):  # The remains of an interrupted installation have no name.
        with suppress(metadata.PackageNotFoundError):
            packages.append(metadata.distribution(name))
    return [package for package in packages if package.metadata.get_all("Name") and package.metadata.get_all("Version")]


def _required_names(package: metadata.Distribution) -> list[str]:
    """Returns the names of a package's requirements, without those of its extras."""
    required = [text for text in package.requires or () if "extra" not in text.partition(";")[2]]
    return [match[0] for text in required if (match := _REQUIRED_NAME.match(text))]
