"""Splitting the output of a process into lines, and limiting it."""

from pathlib import Path

from tests.waiting import wait_until
from zpala.runs.log_tailing import GrowingFile
from zpala.system.output_rate_limit import (
    FILE_KEPT_BYTES,
    FILE_MAX_BYTES,
    INTERVAL_S,
    KEPT_LINES,
    LINE_MAX,
    SHOWN_LINES,
    LineSplitter,
    OutputRateLimiter,
    limit_output,
)


def test_lines_are_whole_wherever_the_pipe_cuts_them() -> None:
    text = "first\n\nsécond\r\n 10 %\r 20 %\r 30 %\nrest"
    for size in (1, 2, 7, 100):
        lines = LineSplitter(LINE_MAX)
        data = text.encode()
        found = [line for start in range(0, len(data), size) for line in lines.take(data[start : start + size])]
        assert [*found, *lines.take(b"\n")] == ["first", "sécond", " 30 %", "rest"]


def test_dots_without_an_end_do_not_fill_the_memory() -> None:
    output = OutputRateLimiter()
    shown = [line for _ in range(10 * LINE_MAX) for line in output.take(b".", 0.0)] + output.take(b"", 0.0)
    assert "".join(shown) == "." * 10 * LINE_MAX
    assert max(map(len, shown)) <= LINE_MAX + 1


def test_a_flood_is_cut_and_its_last_lines_are_kept() -> None:
    output = OutputRateLimiter()
    shown = [line for number in range(1000) for line in output.take(f"{number}\n".encode(), 0.0)]
    assert shown[:-1] == [str(number) for number in range(SHOWN_LINES)]
    assert "not shown" in shown[-1]
    assert output.last_hidden() == [str(number) for number in range(1000 - KEPT_LINES, 1000)]
    assert output.take(b"later\n", INTERVAL_S) == ["later"]
    assert output.last_hidden() == []


def test_a_large_output_file_keeps_its_end_and_can_still_be_followed(tmp_path: Path) -> None:
    path = tmp_path / "output.txt"
    with path.open("ab", buffering=0) as output:
        output.write(b"residual\n" * (FILE_MAX_BYTES // 9) + b"the last line\n")
        follower = GrowingFile(path)
        limit_output(path, iter([None, 0]).__next__)
        wait_until(lambda: FILE_KEPT_BYTES < path.stat().st_size < 2 * FILE_KEPT_BYTES)
        output.write(b"a later line\n")
    assert "dropped" in path.read_text().splitlines()[0]
    assert follower.take_lines()[-2:] == ["the last line", "a later line"]
