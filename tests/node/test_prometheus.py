"""Rows of metrics in the text format of Prometheus."""

from __future__ import annotations

import math

from zpala.node.prometheus import exposition


def test_every_number_has_a_valid_name_and_value_of_its_own() -> None:
    row = {
        "env_args/hard": True,
        "custom/\u03b1": math.nan,
        "custom/\u03b2": math.inf,
        "env/Cost": -math.inf,
        "env/cost": 2.5,
    }
    samples = [line for line in exposition(row).splitlines() if not line.startswith("#")]
    assert samples == [
        "zpala_env_args_hard 1",
        "zpala_custom__ NaN",
        "zpala_custom___ +Inf",
        "zpala_env_cost -Inf",
        "zpala_env_cost_ 2.5",
        'zpala_phase{phase="waiting"} 1',
    ]
