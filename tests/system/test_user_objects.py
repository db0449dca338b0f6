"""Names of functions and classes: of files, of installed modules, and of this program alone."""

from __future__ import annotations

import functools
from pathlib import Path

import gymnasium
import pytest
from gymnasium.envs.classic_control import CartPoleEnv

from zpala.errors import ConfigError
from zpala.system.user_code.files import file_label
from zpala.system.user_code.imports import import_attribute
from zpala.system.user_code.objects import has_file, is_of_program, name_of


def make() -> None:
    """Has a name in this file."""


short = functools.partial(gymnasium.make, "CartPole-v1", max_episode_steps=5)


def test_an_object_of_a_module_gets_the_name_that_other_processes_import() -> None:
    assert name_of(make) == f"{Path(__file__).resolve()}:make"
    assert name_of(CartPoleEnv) == "gymnasium.envs.classic_control.cartpole:CartPoleEnv"
    assert not is_of_program(name_of(make))


@pytest.mark.parametrize(("value", "label"), [(lambda: None, "function"), (short, "function"), (type("Mine", (), {}), "Mine")])
def test_other_objects_are_found_in_this_program_only(value: object, label: str) -> None:
    name = name_of(value)
    assert name_of(value) == name
    assert import_attribute(name)[1] is value
    assert (file_label(name), has_file(name), is_of_program(name)) == (label, False, True)
    with pytest.raises(ConfigError, match=f"{label} was defined in a notebook"):
        import_attribute(name[:-1])
