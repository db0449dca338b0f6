"""The measurements that the plausibility rule compares."""

from dataclasses import replace

import numpy as np
import pytest

from zpala.gossip.magnitudes import SKETCH, ModelMeter
from zpala.gossip.messages import MAGNITUDE_MAX, Magnitudes
from zpala.gossip.parameter_layout import ParameterLayout
from zpala.gossip.snapshots import Vector

SCHEMA = ParameterLayout((("sums", (16,), 0, 16), ("weight", (16,), 16, 16)), 32, trainable_from=16)


def vector(statistics: float, parameters: float) -> Vector:
    return np.repeat(np.array([statistics, parameters], np.float32), 16)


def test_a_step_is_the_change_per_update_without_the_deltas_of_averaging() -> None:
    meter = ModelMeter(SCHEMA)
    assert meter.measure(vector(7.0, 1.0), [], updates=0) == Magnitudes(parameters=1.0, statistics=7.0)
    assert meter.measure(vector(9.0, 4.0), [(1, vector(0.0, 2.0))], updates=4).step == 0.25


def test_snapshots_within_an_update_measure_from_its_start() -> None:
    meter = ModelMeter(SCHEMA)
    meter.measure(vector(0.0, 1.0), [], updates=0)
    steps = [meter.measure(vector(0.0, size), [], updates).step for size, updates in ((2, 0), (3, 1), (4, 1))]
    assert steps == [1.0, 2.0, 1.0]


def test_a_loaded_state_and_the_deltas_that_it_has_dropped_are_no_step() -> None:
    meter = ModelMeter(SCHEMA)
    meter.measure(vector(0.0, 1.0), [], updates=0)
    meter.restart(vector(0.0, 50.0), updates=0, sequence=1)
    assert meter.measure(vector(0.0, 50.5), [(1, vector(0.0, 2.0))], updates=1).step == 0.5


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e38])
def test_sizes_that_no_message_could_carry_are_bounded(value: float) -> None:
    assert ModelMeter(SCHEMA).measure(vector(value, value), [], updates=0)[-2:] == (MAGNITUDE_MAX, MAGNITUDE_MAX)


@pytest.mark.parametrize("index", [1, SKETCH + 2, 3 * SKETCH + 4])
def test_a_single_damaged_element_of_a_large_model_is_measured(index: int) -> None:
    size = 3 * SKETCH + 5
    entries = (("sums", (size,), 0, size), ("weight", (size,), size, size))
    meter = ModelMeter(ParameterLayout(entries, 2 * size, trainable_from=size))
    model = np.zeros(2 * size, np.float32)
    model[size:] = np.random.default_rng(0).standard_normal(size)
    assert meter.measure(model, [], updates=0).parameters == pytest.approx(1.0, rel=0.1)
    model[[index, size + index]] += 50.0
    measured = meter.measure(model, [], updates=1)
    assert (measured.step, measured.statistics) == pytest.approx((50.0 / size**0.5,) * 2)


def test_the_sums_of_a_normaliser_are_not_measured() -> None:
    meter = ModelMeter(replace(SCHEMA, compares_statistics=False))
    assert meter.measure(vector(1e9, 1.0), [], updates=0) == Magnitudes(parameters=1.0)
