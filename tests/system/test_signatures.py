"""The user's code may have annotations that can't be evaluated."""

import inspect
import runpy
from pathlib import Path

import pytest

from zpala.environments.adapters.create import takes_instance, takes_num_envs

PLANT = """
from typing import TYPE_CHECKING
if TYPE_CHECKING:
    from zpala import Instance

def make(zpala_instance: Instance): ...
"""


def test_a_factory_may_name_types_that_only_a_type_checker_imports(tmp_path: Path) -> None:
    file = tmp_path / "plant.py"
    file.write_text(PLANT)
    with pytest.raises(NameError):
        inspect.signature(runpy.run_path(str(file))["make"])
    assert takes_instance(f"{file}:make")
    assert not takes_num_envs(f"{file}:make")
