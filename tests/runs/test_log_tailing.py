"""Reading the files of a node while they grow."""

import logging
from pathlib import Path

from zpala.runs.log_file import LogFileHandler, LogLine
from zpala.runs.log_tailing import NodeLogTailer
from zpala.system.logging_setup import Topic, set_handlers
from zpala.system.wait_notices import tell


def append(path: Path, text: str) -> None:
    with path.open("a", encoding="utf-8") as file:
        file.write(text)


def test_each_new_row_is_returned_once_when_it_is_complete(tmp_path: Path) -> None:
    metrics = tmp_path / "metrics.jsonl"
    append(metrics, '{"env_steps": 1}\n{"env_st')  # of an earlier process, which was killed
    follower = NodeLogTailer(tmp_path)
    append(metrics, '{"env_steps": 2}\n{"env_steps"')
    assert follower.take_rows() == [{"env_steps": 2}]
    append(metrics, ": 3}\n")
    assert follower.take_rows() == [{"env_steps": 3}]
    assert follower.take_rows() == []


def test_all_lines_of_a_message_have_its_level(tmp_path: Path) -> None:
    follower = NodeLogTailer(tmp_path)
    assert follower.take_log_lines() == []
    handler = LogFileHandler(tmp_path / "log.txt")
    for level, text in (("ERROR", "[1] failed\n  here"), ("INFO", "two\nlines")):
        handler.handle(logging.makeLogRecord({"levelname": level, "threadName": "actor 0", "msg": text}))
    handler.close()
    assert follower.take_log_lines() == [
        LogLine(logging.ERROR, "[1] failed"),
        LogLine(logging.ERROR, "  here"),
        LogLine(logging.INFO, "two"),
        LogLine(logging.INFO, "lines"),
    ]


def test_a_line_keeps_its_topic(tmp_path: Path) -> None:
    follower = NodeLogTailer(tmp_path)
    set_handlers(handler := LogFileHandler(tmp_path / "log.txt"))
    try:
        tell("a licence")
    finally:
        set_handlers()
        handler.close()
    assert follower.take_log_lines() == [LogLine(logging.INFO, "waiting for a licence", Topic.WAIT)]
