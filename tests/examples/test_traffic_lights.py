"""The traffic lights of examples/ are a correct PettingZoo environment, and their waiting time is that of SUMO."""

import os
from collections.abc import Iterator
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest import mock
from xml.etree import ElementTree

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("sumo_rl") is None, reason="needs the dependency group sumo"),
]


@pytest.fixture
def traffic_lights() -> Iterator[Any]:
    """The class of the example. Its import sets environment variables, which other tests shall not inherit."""
    with mock.patch.dict(os.environ):
        from examples.traffic_lights import TrafficLights

        yield TrafficLights


def waiting_time(lights: Any, seed: int | None) -> float:
    """Play an episode in which the streets from the west never have green."""
    _, infos = lights.reset(seed=seed)
    while lights.agents:
        *_, infos = lights.step(dict.fromkeys(lights.agents, 0))
    return float(infos["0"]["waiting_time"])


# pettingzoo.test uses it itself
@pytest.mark.filterwarnings("ignore:The old environment creation API:DeprecationWarning")
def test_the_lights_follow_the_parallel_api_and_print_nothing(
    traffic_lights: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    from pettingzoo.test import parallel_api_test

    with closing(traffic_lights(seconds=20)) as lights:
        parallel_api_test(lights)
    assert capfd.readouterr() == ("Passed Parallel API test\n", "")


def test_every_episode_has_new_traffic_that_the_seed_determines(traffic_lights: Any) -> None:
    with closing(traffic_lights(seconds=30)) as lights:
        first, second, repeated = [waiting_time(lights, seed) for seed in (1, None, 1)]
    assert first == repeated != second


def test_the_waiting_time_is_that_of_sumos_trips_and_counts_blocked_vehicles(
    traffic_lights: Any, tmp_path: Path
) -> None:
    file = tmp_path / "trips.xml"
    with closing(traffic_lights(seconds=200)) as lights:
        options = f" --tripinfo-output {file} --tripinfo-output.write-unfinished --tripinfo-output.write-undeparted"
        lights.simulator.additional_sumo_cmd += options
        reported = waiting_time(lights, seed=1)

    trips = [trip.attrib for trip in ElementTree.parse(file).iter("tripinfo")]  # noqa: S314
    departed_and_arrived = {(float(trip["depart"]) >= 0, float(trip["arrival"]) >= 0) for trip in trips}
    assert departed_and_arrived == {(True, True), (True, False), (False, False)}
    total = sum(float(trip["waitingTime"]) + float(trip["departDelay"]) for trip in trips)
    assert reported == pytest.approx(total / len(trips), abs=0.02)  # SUMO rounds its means.
