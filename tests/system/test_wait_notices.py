"""Notices and reminders during a long wait."""

import time

import pytest

from tests.waiting import LIMIT_S
from zpala.system import wait_notices
from zpala.system.wait_notices import WaitNotices, reminders


def test_reminders_fill_only_the_time_without_notices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wait_notices, "FIRST_NOTICE_S", 0.5)
    monkeypatch.setattr(wait_notices, "NOTICE_INTERVAL_S", 0.5)
    reminded_after_s: list[float] = []
    with reminders(reminded_after_s.append):
        WaitNotices().tell("a simulator", 0.0)
        deadline = time.monotonic() + LIMIT_S
        while not reminded_after_s and time.monotonic() < deadline:
            time.sleep(0.05)
    assert reminded_after_s[0] >= 1.0, "the notice replaces the reminder at 0.5 s"
