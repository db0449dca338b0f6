"""The files of a log keep their steps through kills, damage and full disks, and stay within their limit."""

import errno
import json
import os
import shutil
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import xxhash

from tests.waiting import wait_until
from zpala.errors import RunDirectoryError
from zpala.experience import files
from zpala.experience.files import LogFileHeader, LogFileWriter, log_files, read_file, read_files
from zpala.gossip.events import TransitionChunk
from zpala.gossip.messages import ExperienceLogId
from zpala.runs.directory import refuse_links

LOG = ExperienceLogId(0, 7)
HEADER = LogFileHeader(log=LOG, task="", fields=[("position", "<i8", ())])


@pytest.fixture(autouse=True)
def _no_wait_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[LogFileWriter]:
    with closing(LogFileWriter(tmp_path, HEADER, 10**6)) as writer:
        yield writer


def write(writer: LogFileWriter, first: int, stop: int, log: ExperienceLogId = LOG) -> None:
    """Writes steps whose records are their positions."""
    writer.append(TransitionChunk(log, first, np.arange(first, stop).tobytes()))
    writer.flush()


def positions(node: Path) -> list[int]:
    records = []
    for file in read_files([node]):
        numbers = np.frombuffer(file.chunk.data, np.int64).tolist()
        assert numbers == list(range(file.chunk.first, file.chunk.first + len(numbers)))
        records += numbers
    return records


def frame(content: bytes) -> bytes:
    return struct.pack("<IIQ", len(content), len(content), xxhash.xxh3_64_intdigest(content)) + content


def three_frames(writer: LogFileWriter, node: Path) -> tuple[Path, list[int]]:
    """Returns a file with two steps in each frame, and its size after each."""
    sizes = []
    for first in (0, 2, 4):
        write(writer, first, first + 2)
        sizes.append(log_files(node)[0].stat().st_size)
    return log_files(node)[0], sizes


def test_a_torn_end_is_ignored(writer: LogFileWriter, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path, sizes = three_frames(writer, tmp_path)
    for cut in range(sizes[-1], -1, -1):
        os.truncate(path, cut)
        assert positions(tmp_path) == list(range(2 * sum(size <= cut for size in sizes)))
    assert not caplog.text


def test_damage_costs_the_rest_of_a_file_with_a_warning(
    writer: LogFileWriter, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path, sizes = three_frames(writer, tmp_path)
    intact = path.read_bytes()
    for index, byte in enumerate(intact):
        caplog.clear()
        path.write_bytes(intact[:index] + bytes([byte ^ 0x10]) + intact[index + 1 :])
        assert positions(tmp_path) == list(range(2 * sum(size <= index for size in sizes)))
        assert f"{path} is damaged" in caplog.text


@pytest.mark.parametrize("count", [7, 190, 2500])
def test_the_oldest_steps_go_at_the_limit(tmp_path: Path, count: int) -> None:
    limit = 16_000
    with closing(LogFileWriter(tmp_path, HEADER, limit)) as writer:
        for stop in range(count, 5001, count):
            write(writer, stop - count, stop)
            size = sum(path.stat().st_size for path in log_files(tmp_path))
            assert size <= limit
            assert size > min(8 * stop, 0.85 * limit)
        kept = positions(tmp_path)
        assert kept == list(range(kept[0], stop))


def test_the_limit_includes_the_logs_of_earlier_processes(tmp_path: Path) -> None:
    for number in (9, 10, 11):
        with closing(LogFileWriter(tmp_path, HEADER, 16_000)) as writer:
            write(writer, 0, 1000, ExperienceLogId(0, number))
    assert {file.chunk.log.number for file in read_files([tmp_path])} == {10, 11}


@pytest.mark.parametrize("fault", ["little room", "a torn write", "no quota"])
def test_a_full_disk_costs_only_the_steps_of_that_time(
    writer: LogFileWriter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    def fail(descriptor: int) -> None:
        is_first_file = os.path.samestat(os.fstat(descriptor), first_file.stat())
        if is_first_file or fault == "a torn write":
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - 3)
        else:
            os.ftruncate(descriptor, 0)
        raise OSError(errno.ENOSPC, "No space left on device")

    write(writer, 0, 2)
    (first_file,) = log_files(tmp_path)
    with monkeypatch.context() as patch:
        if fault == "little room":
            patch.setattr(files, "RESERVE_BYTES", shutil.disk_usage(tmp_path).total)
        else:
            patch.setattr(os, "fsync", fail)
        for first in range(2, 8):
            write(writer, first, first + 1)
    write(writer, 8, 10)
    assert positions(tmp_path) == [0, 1, 8, 9]
    assert [record.getMessage().split(" (")[0] for record in caplog.records] == ["can't write the log of experience"]
    assert all(path.stat().st_size for path in log_files(tmp_path))


def test_steps_reach_the_disk_without_another_call(writer: LogFileWriter, tmp_path: Path) -> None:
    writer.append(TransitionChunk(LOG, 0, np.arange(3).tobytes()))
    wait_until(lambda: positions(tmp_path) == [0, 1, 2])


def test_a_log_that_is_written_again_replaces_its_file(tmp_path: Path) -> None:
    for stop in (5, 3):
        with closing(LogFileWriter(tmp_path, HEADER, 10**6)) as writer:
            write(writer, 0, stop)
    assert positions(tmp_path) == [0, 1, 2]


@pytest.mark.parametrize(
    "change",
    [
        {"format": "zpala steps 2"},
        {"fields": []},
        {"fields": [["a", "|O", []]]},
        {"fields": [["a", "<f1", []]]},
        {"fields": [["a", "<i4", [3]]]},
        {"fields": [["a", "<i4", []], ["a", "<i4", []]]},
        {"fields": [["a", "<i8", [2**70]]]},
        {"fields": [["a", "<i8", [2**31 - 1, 2**31 - 1]]]},
        {"fields": [["a", "|u1", [2**31 - 1]], ["b", "|u1", [2**31 - 1]], ["c", "|u1", [10]]]},  # 8 modulo 2^32
    ],
)
def test_a_hostile_header_is_refused(tmp_path: Path, change: dict[str, Any]) -> None:
    path = tmp_path / "a.steps"
    path.write_bytes(frame(json.dumps(HEADER.model_dump() | change).encode()) + frame(bytes(8)))
    with pytest.raises(RunDirectoryError, match=r"a\.steps"):
        list(read_file(path))


def test_links_fifos_and_huge_files_are_not_read(
    writer: LogFileWriter, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(writer, 0, 2)
    (path,) = log_files(tmp_path)
    os.truncate(path, 2**40)
    path.with_name("link.steps").symlink_to(path)
    os.mkfifo(path.with_name("fifo.steps"))
    assert positions(tmp_path) == [0, 1]
    assert caplog.text.count("not a regular file") == 2
    with pytest.raises(RunDirectoryError, match=r"link\.steps"):
        refuse_links(tmp_path)
    path.unlink()
