"""The evaluation at the end of ``zpala launch``: when it plays, and that it never fails."""

import math

import pytest

from tests.results.test_report import saved
from zpala.results import final_evaluation
from zpala.results.final_evaluation import describe_final_agent

ENDLESS = {"env": "tests.results.test_evaluate:Lengths", "environment__args__endless": True}


@pytest.fixture(autouse=True)
def _no_limit(monkeypatch):
    monkeypatch.setattr(final_evaluation, "LIMIT_S", math.inf)
    monkeypatch.setattr(final_evaluation, "TIME_SHARE", math.inf)


def test_only_a_longer_run_ends_with_an_evaluation(tmp_path):
    run = saved(tmp_path, 1, **ENDLESS)
    assert describe_final_agent(run, 120, 12) == "evaluation return 12.0 (mean of 10 episodes; the final agent)"
    assert describe_final_agent(run, 5, 12) == ""


def test_an_evaluation_that_takes_too_long_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(final_evaluation, "LIMIT_S", 0.0)
    assert describe_final_agent(saved(tmp_path, 1, **ENDLESS), 120, 12) == ""


def test_a_simulator_that_needs_workers_does_not_play(tmp_path):
    assert describe_final_agent(saved(tmp_path, 1, **ENDLESS, environment__workers=1), 120, 12) == ""
