"""Settings of a node's process."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from zpala.system.process_tuning import flush_denormals, keep_freed_memory, with_batch_threads

MMAP_THRESHOLD, TRIM_THRESHOLD = -3, -1  # glibc's malloc.h


@pytest.mark.parametrize(
    ("largest", "accepted"),
    [
        (2**31, {MMAP_THRESHOLD: 2**30, TRIM_THRESHOLD: 2**31 - 1}),
        (2**25, {MMAP_THRESHOLD: 2**25, TRIM_THRESHOLD: 2**31 - 1}),  # glibc before 2.35
        (0, {}),  # the trim threshold alone would fix the other one at 128 KiB
    ],
)
def test_a_refused_threshold_is_lowered_or_nothing_is_changed(largest: int, accepted: dict[int, int]) -> None:
    settings: dict[int, int] = {}

    def mallopt(name: int, value: int) -> int:
        if name == MMAP_THRESHOLD and value > largest:
            return 0
        settings[name] = value
        return 1

    keep_freed_memory(mallopt)
    assert settings == accepted


def test_only_the_threads_of_the_created_object_are_batch_threads_and_they_keep_their_priority() -> None:
    def scheduling() -> tuple[int, int]:
        return os.sched_getscheduler(0), os.nice(0)

    def scheduling_of_a_new_thread() -> tuple[int, int]:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(scheduling).result()

    before = scheduling()
    assert with_batch_threads(scheduling_of_a_new_thread) == (os.SCHED_BATCH, before[1])
    assert scheduling() == before


def test_a_thread_flushes_denormals() -> None:
    def has_denormals() -> list[bool]:
        torch.set_flush_denormal(False)
        before = sys.float_info.min * 0.5 > 0.0
        flush_denormals()
        return [before, sys.float_info.min * 0.5 > 0.0]

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(has_denormals).result() == [True, False]
