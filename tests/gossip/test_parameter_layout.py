"""The fingerprint changes with every difference between two layouts."""

import pytest

from zpala.gossip.parameter_layout import ParameterLayout

WEIGHT = ("body.weight", (3, 4), 0, 12)
BIAS = ("body.bias", (3,), 16, 3)
SCALE = ("scale", (), 32, 1)
SCHEMA = ParameterLayout((WEIGHT, BIAS, SCALE), 48)


def test_equal_schemas_have_equal_fingerprints() -> None:
    assert ParameterLayout([WEIGHT, BIAS, SCALE], 48).fingerprint == SCHEMA.fingerprint
    assert len(SCHEMA.fingerprint) == 32


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(ParameterLayout((WEIGHT, BIAS), 48), id="one tensor less"),
        pytest.param(ParameterLayout((("Body.weight", (3, 4), 0, 12), BIAS, SCALE), 48), id="name"),
        pytest.param(ParameterLayout((("body.weight", (4, 3), 0, 12), BIAS, SCALE), 48), id="shape"),
        pytest.param(ParameterLayout((("body.weight", (12,), 0, 12), BIAS, SCALE), 48), id="rank"),
        pytest.param(ParameterLayout((WEIGHT, BIAS, ("scale", (), 48, 1)), 64), id="offset"),
        pytest.param(ParameterLayout((WEIGHT, BIAS, SCALE), 64), id="length"),
        pytest.param(
            ParameterLayout((("body.bias", (3,), 0, 3), ("body.weight", (3, 4), 16, 12), SCALE), 48), id="order"
        ),
    ],
)
def test_every_difference_changes_the_fingerprint(other: ParameterLayout) -> None:
    assert other.fingerprint != SCHEMA.fingerprint
