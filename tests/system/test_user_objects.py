"""Names of functions and classes: those of files and installed modules, and those that are stored by value."""

import functools
import gc
import importlib
import sys
import threading
import weakref
from pathlib import Path
from types import ModuleType
from typing import Any

import gymnasium
import pytest
from gymnasium.envs.classic_control import CartPoleEnv

from tests.system.stored_names import name_of
from zpala.errors import ConfigError
from zpala.system.user_code import pickled_objects
from zpala.system.user_code.file_importer import file_label
from zpala.system.user_code.imports import load
from zpala.system.user_code.pickled_objects import (
    add_pickles,
    held_pickles,
    holding_pickles,
    known_pickles,
    names_of,
    pickle_of,
)
from zpala.system.user_code.references import CodeReference, comparable_name

NOTEBOOK = """
LEVEL = 1
class Game:
    def level(self):
        return LEVEL
def advance(game):
    global LEVEL
    LEVEL += 1
    return isinstance(game, Game)
"""
ALGORITHM = """
import torch, zpala
WEIGHTS = torch.ones(2)
class Mine(zpala.A2C):
    class Settings(zpala.A2CSettings):
        bonus: float = 1.0
    def rate(self):
        return RATE * WEIGHTS
"""


def make() -> None:
    """Has a name in this file."""


def notebook(cell: str = NOTEBOOK) -> dict[str, Any]:
    """Runs ``cell`` as the main program, and returns its variables."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(cell, variables)  # noqa: S102
    return variables


def test_an_object_of_a_module_gets_the_name_that_other_processes_import() -> None:
    assert name_of(make) == f"{Path(__file__).resolve()}:make"
    assert name_of(CartPoleEnv) == "gymnasium.envs.classic_control.cartpole:CartPoleEnv"


@pytest.mark.parametrize(
    ("value", "label"), [(lambda: None, "function"), (functools.partial(make), "make"), (type("Mine", (), {}), "Mine")]
)
def test_other_objects_are_stored_under_a_name_that_depends_on_their_content(value: object, label: str) -> None:
    name = name_of(value)
    assert CodeReference.parse(name).is_stored
    assert file_label(name) == label
    assert name_of(value) == name
    assert load(name) is load(name)


def test_a_name_keeps_its_meaning_when_the_program_changes_a_variable() -> None:
    variables = notebook()
    first = name_of(variables["Game"])
    assert load(first)().level() == 1
    variables["LEVEL"] = 2
    second = name_of(variables["Game"])
    variables["LEVEL"] = 3
    assert [game().level() for game in (load(first), load(second), variables["Game"])] == [1, 2, 3]


def test_the_script_is_stored_by_value_in_a_worker_of_multiprocessing(monkeypatch: pytest.MonkeyPatch) -> None:
    script = ModuleType("__mp_main__")
    script.__file__ = __file__
    exec(NOTEBOOK, vars(script))  # noqa: S102
    with monkeypatch.context() as worker:
        worker.setitem(sys.modules, "__main__", script)
        worker.setitem(sys.modules, "__mp_main__", script)
        name = name_of(script.Game)
    assert load(name)().level() == 1


def test_a_module_that_trains_during_its_import_does_not_run_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    naming = "from tests.system.stored_names import name_of\nNAMES = [name_of(Game), name_of(lambda: Game())]"
    (tmp_path / "imported_experiment.py").write_text(NOTEBOOK + naming)
    monkeypatch.syspath_prepend(tmp_path)
    names = importlib.import_module("imported_experiment").NAMES
    del sys.modules["imported_experiment"]
    (tmp_path / "imported_experiment.py").write_text("raise SystemExit('it ran again')")
    assert [load(name)().level() for name in names] == [1, 1]


def test_names_are_comparable_by_what_the_code_does() -> None:
    def stored(cell: str, file: str) -> str:
        variables: dict[str, Any] = {"__name__": "__main__", "__file__": file}
        exec(compile(f"{ALGORITHM}{cell}", file, "exec"), variables)  # noqa: S102
        return names_of({"algorithm": variables["Mine"], "callback": lambda: file})["algorithm"]

    first, moved = stored("RATE = 1", "first.py"), stored("RATE = 1", "moved.py")
    assert first != moved
    assert comparable_name(first) == comparable_name(moved)
    for change in ("RATE = 2", "RATE = 1; WEIGHTS[0] = 5", "RATE = 1; Mine.rate = lambda self: -RATE"):
        assert comparable_name(stored(change, "first.py")) != comparable_name(first)


def test_the_objects_of_one_call_share_their_classes_and_variables() -> None:
    variables = notebook()
    names = names_of({"env": variables["Game"], "callback": variables["advance"]})
    game = load(names["env"])()
    assert load(names["callback"])(game)
    assert (game.level(), variables["LEVEL"]) == (2, 1)


def test_an_object_brings_the_environments_that_the_program_has_registered() -> None:
    gymnasium.register("Brief-7-v0", entry_point="gymnasium.envs.classic_control:CartPoleEnv", max_episode_steps=7)
    steps = 7
    name = name_of(lambda: gymnasium.make(f"Brief-{steps}-v0"))
    del gymnasium.registry["Brief-7-v0"]
    assert load(name)().spec.max_episode_steps == 7
    del gymnasium.registry["Brief-7-v0"]


def test_an_object_finds_the_modules_beside_its_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "beside_the_script.py").write_text("GOAL = 4")
    with monkeypatch.context() as script:
        script.syspath_prepend(tmp_path)
        name = name_of(notebook("import beside_the_script\ndef goal():\n    return beside_the_script.GOAL")["goal"])
    del sys.modules["beside_the_script"]
    assert load(name)() == 4


def test_an_object_that_cannot_be_pickled_is_named() -> None:
    lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"^algorithm\.lr: .*lock"):
        names_of({"environment.id": lambda: None, "algorithm.lr": lambda progress: lock})


def test_a_pickle_of_another_python_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as other:
        other.setattr(pickled_objects, "_PYTHON", "cpython 3.2")
        name = name_of(lambda: None)
    with pytest.raises(ConfigError, match=r"cpython 3\.2"):
        load(name)


def test_a_name_needs_its_own_pickle() -> None:
    name = "object:function_0000000000000000"
    with pytest.raises(ConfigError, match=name):
        load(name)
    add_pickles({name: pickle_of(name_of(lambda: None))})
    with pytest.raises(ConfigError, match=f"{name} is damaged"):
        load(name)


ENGINE = """
import concurrent.futures, dataclasses, multiprocessing
@dataclasses.dataclass
class State:
    level: int
def advance(state):
    return State(state.level + 1)
def play():
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as engine:
        return engine.submit(advance, State(1)).result() == State(2)
"""


@pytest.mark.slow
def test_a_stored_object_sends_its_functions_and_classes_to_a_process_of_its_own():
    assert load(name_of(notebook(ENGINE)["play"]))()


SAVEGAME = """
import dataclasses, pickle
@dataclasses.dataclass
class Position:
    class Floor:
        pass
    cell: int
def save_and_load():
    position, floor, function = pickle.loads(pickle.dumps((Position(3), Position.Floor(), save_and_load)))
    return position == Position(3) and isinstance(floor, Position.Floor) and function is save_and_load
"""


@pytest.mark.parametrize("is_in_script", [False, True])
def test_a_script_pickles_its_own_classes_in_a_node_and_in_its_own_process(
    is_in_script: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    script = notebook(SAVEGAME)
    if is_in_script:
        vars(main).update(script)
    before = dict(vars(main))
    with holding_pickles():
        assert load(name_of(script["save_and_load"]))()
    assert vars(main) == before


def test_a_pickle_and_its_objects_are_freed_with_their_last_holder() -> None:
    with holding_pickles():
        name = name_of(notebook(f"{NOTEBOOK}LEVEL = 'freed'")["Game"])
        game = weakref.ref(load(name))
        handle = held_pickles()
    assert load(name) is game()
    del handle
    gc.collect()
    assert name not in known_pickles()
    assert game() is None
