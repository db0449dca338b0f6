"""Writes rows of metrics to metrics.jsonl and TensorBoard, reads them, and formats their values.

To add a metric, see ``node/reporting/metrics.py``, which computes the rows. Statistics of a loss belong to
their algorithm.
"""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeGuard

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

Value = float | int | str
Row = Mapping[str, Value]

EVAL = "eval/"  # names with this prefix are only in the one row that reports an evaluation
EVAL_RETURN = "eval/return"
EVAL_CRASHED = "eval/crashed_share"
CONTROLLER_METRICS = "controller/"  # prefix of the controller's metrics; EVAL follows it with run.eval_args
UNMET = "gossip/unmet"  # the ranks that a node has never heard of, from ``encode_ranks``
EVAL_ENV_STEPS = "eval/cluster_env_steps"  # the env_steps at which the model was copied
# The metrics for the mean return and the share of crashed episodes. All output calls the run-wide mean "the
# training return".
OF_RUN = ("charts/cluster_return", "charts/cluster_crashed_share")
OF_NODE = ("charts/episodic_return", "charts/crashed_share")
NUMBER_MAX = 1e18  # A larger metric is ignored. Metrics from other machines are untrusted.
TINY = 1e-6  # A smaller return is written with an exponent.

_log = logging.getLogger(__name__)


class MetricsLog:
    """Writes one node's metrics to metrics.jsonl and TensorBoard, from one thread.

    A full disk or an error of TensorBoard never ends a run, and only the first failure is logged. TensorBoard shows
    the text ``hyperparameters``. ``env_steps`` is the step of the run at which the node resumes, and TensorBoard
    discards all later points.
    """

    def __init__(
        self, node_directory: Path, *, tensorboard: bool, hyperparameters: str = "", env_steps: int = 0
    ) -> None:
        self._path = node_directory / "metrics.jsonl"
        self._file: int | None = None
        self._cut_off = False  # whether a full disk or a crash has cut off the last line
        self._failed_outputs: set[str] = set()
        self._writer: SummaryWriter | None = None
        if tensorboard:
            self._writer = self._open_tensorboard(node_directory / "tb", hyperparameters, env_steps)

    def log(self, row: Row) -> None:
        try:
            self._append(row)
        except (OSError, ValueError, TypeError) as error:
            self._warn_once("metrics.jsonl", error)
        if self._writer is not None:
            try:
                step = step_of(row)
                for tag, value in scalars(row).items():
                    self._writer.add_scalar(tag, value, step)
            except Exception as error:  # the writer passes on any error of its thread
                self._warn_once("TensorBoard", error)

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None
        writer = self._writer
        self._writer = None
        if writer is not None:
            try:
                writer.close()
            except Exception as error:
                self._warn_once("TensorBoard", error)

    def _append(self, row: Row) -> None:
        finite = {  # JSON has no NaN and no infinity.
            key: None if isinstance(value, float) and not math.isfinite(value) else value for key, value in row.items()
        }
        line = json.dumps(finite, allow_nan=False).encode() + b"\n"
        if self._file is None:
            self._file = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
            if size := os.fstat(self._file).st_size:
                self._cut_off = os.pread(self._file, 1, size - 1) != b"\n"
        data = b"\n" + line if self._cut_off else line
        self._cut_off = True
        if os.write(self._file, data) != len(data):
            raise OSError(f"{self._path}: only a part of the line was written")
        self._cut_off = False

    def _warn_once(self, output: str, error: Exception) -> None:
        if output not in self._failed_outputs:
            self._failed_outputs.add(output)
            _log.warning("can't write %s (%s); training continues without it", output, error)

    def _open_tensorboard(self, directory: Path, hyperparameters: str, env_steps: int) -> SummaryWriter | None:
        """Returns a TensorBoard writer, or None if it is not installed or can't write."""
        try:
            from torch.utils.tensorboard import SummaryWriter
        except ImportError:
            return None
        try:
            # Keep the points at ``env_steps`` itself, which include the run's last evaluation.
            first_discarded = env_steps + 1 if env_steps else None
            writer = SummaryWriter(str(directory), purge_step=first_discarded)
            if hyperparameters:
                writer.add_text("hyperparameters", "    " + hyperparameters.replace("\n", "\n    "))
        except OSError as error:
            self._warn_once("TensorBoard", error)
            return None
        return writer


def step_of(row: Row) -> int:
    """Returns the x value of ``row`` in TensorBoard and Weights & Biases: the env_steps of all nodes."""
    return int(row.get("cluster_env_steps", row.get("env_steps", 0)))


def scalars(row: Row) -> dict[str, float]:
    """Returns the metrics of ``row`` that TensorBoard and Weights & Biases plot, by name."""
    tagged = {tag: value for tag, value in row.items() if "/" in tag}
    tagged |= {f"charts/{name}": row[name] for name in ("env_steps", "frames", "cluster_env_steps") if name in row}
    return {tag: value for tag, value in tagged.items() if isinstance(value, int | float)}


def read_rows(path: Path) -> Iterator[dict[str, Any]]:
    with path.open(encoding="utf-8", errors="replace") as file:
        yield from parse_rows(file)


def parse_rows(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """Yields the rows in ``lines`` of JSON, and skips broken lines, such as a crash leaves."""
    for line in lines:
        try:
            row = json.loads(line)
        except ValueError, RecursionError:
            continue
        if isinstance(row, dict):
            yield row


def is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and abs(value) < NUMBER_MAX


def numbers_of(row: Row) -> dict[str, float]:
    """Returns the metrics of ``row`` that are numbers, without NaN and absurdly large ones."""
    return {name: value for name, value in row.items() if is_number(value)}


def encode_ranks(ranks: Iterable[int]) -> str:
    """Returns ``ranks`` as the value of a metric. A list would keep a column of metrics from being an array."""
    return ", ".join(map(str, ranks))


def decode_ranks(value: object) -> frozenset[int]:
    """Returns the ranks that ``encode_ranks`` has written, or none if the untrusted ``value`` is anything else."""
    try:
        ranks = frozenset(map(int, str(value).split(",")))
    except ValueError:
        return frozenset()
    return ranks if min(ranks) >= 0 else frozenset()


def format_number(row: Row, key: str, form: str = ",.0f") -> str:
    """Formats the metric ``row[key]`` with the format spec ``form``, or gives "-" if missing."""
    value = row.get(key)
    return format(value, form) if isinstance(value, int | float) else "-"


def format_return(value: object, crashed_share: object = None) -> str:
    """Formats an episode return, or gives "-" if ``value`` is not a number.

    It has at least one decimal and three significant digits.
    If episodes have crashed, their share follows: ``-20.5 (3 % crashed)``.
    """
    if not isinstance(value, int | float) or not abs(value) < 1e308:  # It may be NaN, or too large for a float.
        return "-"
    text = f"{value:.2e}" if 0 < abs(value) < TINY else f"{value:z.{max(1, decimals_for(value))}f}"
    if isinstance(crashed_share, int | float) and crashed_share > 0:
        return f"{text} ({max(100 * crashed_share, 1):.0f} % crashed)"
    return text


def decimals_for(value: float) -> int:
    """Returns the number of decimals that gives ``value`` at least three significant digits."""
    return max(0, 2 - math.floor(math.log10(abs(value)))) if value else 2


def returns_of(row: Row) -> dict[str, float]:
    """Returns the mean episode return and the share of crashed episodes, both run-wide and for this node, by name.

    Metrics that are missing from ``row`` or not finite are left out.
    """
    return {name: float(value) for name in (*OF_RUN, *OF_NODE) if is_number(value := row.get(name))}


def format_evaluation(row: Row, measure: str) -> str:
    """Formats an evaluation's mean return, followed by the ranking metric ``measure`` if that is another one."""
    text = f"evaluation return {format_return(row.get(EVAL_RETURN), row.get(EVAL_CRASHED))}"
    if EVAL + measure == EVAL_RETURN:
        return text
    return f"{text} and {measure} {format_number(row, EVAL + measure, '.4g')}"
