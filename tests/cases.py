"""Divides the cases of a parametrised test between ``make test`` and ``make test-slow``."""

from collections.abc import Collection

import pytest


def slow_except(cases: Collection[object], *quick: object) -> list[object]:
    """Returns the values of one parameter, all with the mark slow but the ``quick`` ones."""
    assert all(case in cases for case in quick)
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]
