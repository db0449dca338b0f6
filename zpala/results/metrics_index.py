"""Selects the rows of a node's metrics.jsonl for its learning curve, without holding the others in memory."""

import math
import sys
from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from zpala.runs.metrics_log import EVAL_RETURN, parse_rows

POINTS_MAX = 400  # points in the curve of one node, besides its evaluations
EVALUATIONS_MAX = 2_000
CLUSTER_TIME = "cluster_time_s"


class _Entry(NamedTuple):
    """The numbers of a row that decide whether a curve has it. A missing one is NaN."""

    offset: float  # the position of the row in its file, in bytes
    env_steps: float
    time_s: float
    cluster_env_steps: float
    cluster_time_s: float
    is_evaluation: float


_WIDTH = len(_Entry._fields)


class MetricsIndex:
    """An index of the file ``path``, which may grow. It takes 48 bytes for each row, and reads each row once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries = array("d")
        self._end = 0
        self._last_line = b""

    def curve_rows(self) -> list[dict[str, Any]]:
        """Returns evenly spaced rows with env_steps above 0, and those of evaluations. A missing file has none."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            self._index_new_rows(file)
            entries = np.array(self._entries).reshape(-1, _WIDTH)
            offsets, env_steps, *_, is_evaluation = entries.T
            trained = offsets[env_steps > 0]
            evaluated = offsets[(env_steps > 0) & (is_evaluation > 0)]
            chosen = np.union1d(trained[thinned(len(trained))], evaluated[thinned(len(evaluated), EVALUATIONS_MAX)])
            rows = []
            for offset in chosen:
                file.seek(int(offset))
                # The rows share their keys, which would take half of their memory.
                rows.append({sys.intern(name): value for name, value in _row_of(file.readline()).items()})
        return rows

    def _index_new_rows(self, file: BinaryIO) -> None:
        file.seek(self._end - len(self._last_line))
        if file.readline() != self._last_line:  # The file was replaced, or its last line was incomplete.
            self._entries = array("d")
            self._end = 0
            self._last_line = b""
            file.seek(0)
        for line in file:
            row = _row_of(line)
            numbers = (number_of(row, name) for name in ("env_steps", "time_s", "cluster_env_steps", CLUSTER_TIME))
            entry = _Entry._make((self._end, *numbers, EVAL_RETURN in row))
            if not math.isnan(entry.env_steps + entry.time_s):
                while self._entries and _replaces(entry, _Entry._make(self._entries[-_WIDTH:])):
                    del self._entries[-_WIDTH:]
                self._entries.extend(entry)
            self._end += len(line)
            self._last_line = line


def _replaces(later: _Entry, earlier: _Entry) -> bool:
    """Returns whether the row ``later`` shows that the steps of the row ``earlier`` were lost, and are made again.

    A resumed node repeats the steps after its last checkpoint, and those that no update had consumed. Its earlier rows
    stay if other nodes have continued the run meanwhile. The last evaluations of a run all have equal env_steps.
    """
    if later.is_evaluation and later.env_steps == earlier.env_steps:
        return False
    has_node_gone_back = (later.env_steps, later.time_s) <= (earlier.env_steps, earlier.time_s)
    if later.cluster_env_steps < earlier.cluster_env_steps:
        return has_node_gone_back or not earlier.is_evaluation
    return has_node_gone_back and not earlier.cluster_time_s < later.cluster_time_s


def _row_of(line: bytes) -> dict[str, Any]:
    return next(parse_rows([line.decode(errors="replace")]), {})


def number_of(row: Mapping[str, Any], name: str) -> float:
    """Returns the metric ``name`` of ``row``, or NaN if it is not a finite number."""
    value = row.get(name)
    # An integer may be too large for a float.
    return value if isinstance(value, int | float) and abs(value) < 1e308 else math.nan


def thinned(count: int, limit: int = POINTS_MAX) -> list[int]:
    """Returns at most ``limit`` evenly spaced indexes below ``count``, with the first and the last."""
    return [round(position) for position in np.linspace(0, count - 1, min(count, limit))]
