"""The user's callbacks: creating them, their metrics and states, and errors that name them."""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from zpala.environments.stepping.episodes import Episode
from zpala.environments.wrapping.attribute_overrides import Arguments
from zpala.errors import ConfigError, Error, ExitCode
from zpala.gossip.events import ClusterView
from zpala.gossip.messages import UNDECIDED, EnvArgsUpdate
from zpala.node.callbacks import CallbackRunner, find_callback

CODE = """
import numpy as np
import zpala

class Best(zpala.Callback):
    def __init__(self, first=-np.inf, stop_at=None):
        self.best, self.stop_at = first, stop_at

    def on_episode(self, episode):
        self.best = max(self.best, episode.return_)

    def on_update(self):
        self.log("best", np.float32(self.best))
        self.known = self.metrics["charts/SPS"], self.progress
        if self.best == self.stop_at:
            self.stop()

    def state_dict(self):
        return {"best": self.best}

    def load_state_dict(self, state):
        self.best = state["best"]

class Unready(zpala.Callback):
    def on_run_start(self):
        raise OSError("no such robot")

class Early(zpala.Callback):
    def __init__(self):
        self.stop()

class Plain:
    pass
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "mine.py"
    path.write_text(CODE)
    return path


class Cluster:
    """Stands in for a ``GossipConnection``."""

    def __init__(self, *, decides: bool = True) -> None:
        self.view, self.decision = ClusterView(decides=decides), UNDECIDED

    def decide(self, args: str) -> None:
        self.decision = EnvArgsUpdate(self.decision.number + 1, args)


def connected(*calls: str, decides: bool = True) -> CallbackRunner:
    callbacks = CallbackRunner(calls)
    callbacks.connect(Cluster(decides=decides), lambda args: None)  # type: ignore[arg-type]
    callbacks.start()
    return callbacks


def test_they_see_episodes_and_metrics_log_and_stop(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    callbacks = connected(f"{file}:Best(stop_at=9)")
    callbacks.updated([Episode(0, 3.0, 5)], 0.25)
    best: Any = callbacks._callbacks[0][0]
    assert math.isnan(best.known[0])
    assert best.known[1] == 0.25
    assert callbacks.row({"charts/SPS": 100.0}) == {"charts/SPS": 100.0, "custom/best": 3.0}
    assert math.isnan(callbacks.metrics["charts/SP"])
    assert "asks for the metric 'charts/SP', which doesn't exist, or not yet. Do you mean 'charts/SPS'?" in caplog.text
    assert not callbacks.stopped
    callbacks.updated([Episode(0, 9.0, 5), Episode(1, 4.0, 5)], 1.0)
    assert best.known == (100.0, 1.0)
    assert callbacks.stopped


@pytest.mark.parametrize("has_callback", [True, False])
def test_a_peer_sets_attributes_only_in_a_node_with_callbacks(file: Path, has_callback: bool) -> None:
    applied: list[Arguments] = []
    cluster = Cluster(decides=False)
    cluster.decide('{"log_file": ["/etc/passwd", 1]}')
    callbacks = CallbackRunner([f"{file}:Best"] if has_callback else [])
    callbacks.connect(cluster, applied.append)  # type: ignore[arg-type]
    callbacks.start()
    callbacks.resume_decision(cluster.decision)
    assert bool(applied) == bool(callbacks.arguments) == has_callback


def test_each_gets_its_state_from_the_checkpoint(file: Path) -> None:
    calls = [f"{file}:Best(first={first})" for first in ("1.5", "-1e999")]
    before, after = CallbackRunner(calls), CallbackRunner([f"{file}:Best"] * 3)
    before.keep_state()
    after.load_state(json.loads(json.dumps(before.state, allow_nan=False)))
    assert [callback.best for callback, _ in after._callbacks] == [1.5, -np.inf, -np.inf]  # type: ignore[attr-defined]


def test_an_exception_names_callback_method_and_line(file: Path) -> None:
    callbacks = connected(f"{file}:Best('text')")
    with pytest.raises(Error, match=rf"mine.py:Best\('text'\): on_episode raised TypeError: .*\({file}:10\)") as error:
        callbacks.updated([Episode(0, 3.0, 5)], 0.0)
    assert error.value.exit_code == ExitCode.UNEXPECTED


def test_an_exception_at_the_start_has_the_status_for_which_launch_stops_all_nodes(file: Path) -> None:
    with pytest.raises(Error, match=r"mine.py:Unready: on_run_start raised OSError: no such robot") as error:
        connected(f"{file}:Unready")
    assert error.value.exit_code == ExitCode.USAGE


@pytest.mark.parametrize("value", [np.ones(3), np.ones(1), "fast", None])
def test_a_metric_that_is_no_number_is_named(value: Any) -> None:
    callbacks = connected()
    callbacks.log("speed", math.nan)
    with pytest.raises(TypeError, match=r"log\('speed', \.\.\.\) needs a number, not "):
        callbacks.log("speed", value)


def test_arguments_of_environments_add_up_and_are_copies() -> None:
    callbacks = connected()
    callbacks.set_env_args({"gravity": np.float32(2.5), "sizes": np.arange(2)})
    callbacks.env_args["sizes"].append(3)
    callbacks.set_env_args({"level": 3})
    assert callbacks.env_args == {"gravity": 2.5, "sizes": [0, 1], "level": 3}
    assert callbacks.row({}) == {"env_args/gravity": 2.5, "env_args/level": 3}


@pytest.mark.parametrize(
    ("value", "reason"), [(math.nan, "not JSON compliant"), (object(), "is not allowed"), ("x" * 1024, "at most 1,024")]
)
def test_arguments_that_other_nodes_could_not_get_are_rejected(value: object, reason: str) -> None:
    callbacks = connected()
    with pytest.raises(ValueError, match=f"set_env_args: .*{reason}"):
        callbacks.set_env_args({"level": value})
    assert callbacks.env_args == {}


def test_only_one_node_decides_and_the_others_follow() -> None:
    callbacks = connected("zpala:Callback", decides=False)
    callbacks.set_env_args({"level": 3})
    callbacks.stop()
    assert (callbacks.env_args, callbacks.stopped) == ({}, False)
    callbacks._connection.decide('{"level": [2, 1]}')
    callbacks.updated([], 0.5)
    assert callbacks.env_args == {"level": 2}


def test_every_call_sets_its_attributes_and_no_others_on_all_nodes() -> None:
    deciding, following = connected("zpala:Callback"), connected("zpala:Callback", decides=False)
    received: list[list[Arguments]] = [[], []]
    for callbacks, calls in zip((deciding, following), received, strict=True):
        callbacks.connect(callbacks._connection, calls.append)
    for args in ({"next_task": True}, {"next_task": True}, {"level": 2}):
        deciding.set_env_args(args)
        following._connection.decision = deciding._connection.decision
        following.updated([], 0.5)
        following.updated([], 0.5)
    expected = [{"next_task": (True, 1)}, {"next_task": (True, 2)}, {"level": (2, 1), "next_task": (True, 2)}]
    assert received == [expected, expected]


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        ("Best(frst=1)", "unexpected keyword argument 'frst'"),
        ("Bst", "has no 'Bst'"),
        ("Plain", "Write a subclass of zpala.Callback"),
        ("Early", "use on_run_start instead of __init__"),
    ],
)
def test_mistakes_are_found_before_the_run(file: Path, call: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        CallbackRunner([f"{file}:{call}"])


def test_a_missing_file_is_named() -> None:
    with pytest.raises(ConfigError, match=r"run.callbacks: missing.py:Mine: .*'/missing.py'"):
        find_callback("/missing.py:Mine")
