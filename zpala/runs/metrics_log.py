"""Writes rows of metrics to metrics.jsonl and TensorBoard, and formats them for the console.

To add a metric, see ``node/metrics.py``, which computes the rows. Statistics of a loss belong to
their algorithm.

Only one thread may use the writer. The keys of a row are the same in metrics.jsonl and TensorBoard,
such as ``charts/SPS``. A full disk or an error of TensorBoard never ends a run, and only the first
failure is logged.
"""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.utils.tensorboard import SummaryWriter

Value = float | int | str
Row = Mapping[str, Value]

EVAL = "eval/"  # names with this prefix are only in the one row that reports an evaluation
EVAL_RETURN = "eval/return"
EVAL_CRASHED = "eval/crashed_share"
EVAL_ENV_STEPS = "eval/cluster_env_steps"  # the env_steps at which the model was copied

_log = logging.getLogger(__name__)


class MetricsLog:
    """Writes one node's metrics to metrics.jsonl in ``node_directory``, and to TensorBoard.

    Args:
        tensorboard: Whether to also write TensorBoard events under ``tb/``, if the tb extra is
            installed.
        hyperparameters: The resolved settings as TOML, which TensorBoard shows as text.
        env_steps: The env_steps of the checkpoint that the node resumes from. TensorBoard discards
            later points.
    """

    def __init__(
        self,
        node_directory: Path,
        *,
        tensorboard: bool,
        hyperparameters: str = "",
        env_steps: int = 0,
    ) -> None:
        self._path = node_directory / "metrics.jsonl"
        self._file: int | None = None
        self._cut_off = False  # whether a full disk or a crash has cut off the last line
        self._failed_outputs: set[str] = set()
        self._writer: SummaryWriter | None = None
        if tensorboard:
            self._writer = self._open_tensorboard(node_directory / "tb", hyperparameters, env_steps)

    def log(self, row: Row) -> None:
        """Writes one row of metrics to metrics.jsonl and TensorBoard. Never raises."""
        try:
            self._append(row)
        except (OSError, ValueError, TypeError) as error:
            self._warn_once("metrics.jsonl", error)
        if self._writer is not None:
            try:
                step = int(row.get("env_steps", 0))
                for tag, value in scalars(row).items():
                    self._writer.add_scalar(tag, value, step)
            except Exception as error:  # the writer passes on any error of its thread
                self._warn_once("TensorBoard", error)

    def close(self) -> None:
        """Flushes and closes metrics.jsonl and the TensorBoard writer. It may be called twice."""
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

    def __enter__(self) -> MetricsLog:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _append(self, row: Row) -> None:
        """Appends ``row`` to metrics.jsonl as one line. Raises OSError if writing fails."""
        line = json.dumps(jsonable(row), allow_nan=False).encode() + b"\n"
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
        """Logs that ``output``, such as "TensorBoard", can't be written, once per output."""
        if output not in self._failed_outputs:
            self._failed_outputs.add(output)
            _log.warning("can't write %s (%s); training continues without it", output, error)

    def _open_tensorboard(
        self, directory: Path, hyperparameters: str, env_steps: int
    ) -> SummaryWriter | None:
        """Returns a TensorBoard writer, or None if it is not installed or can't write.

        The writer shows ``hyperparameters`` as text. If the node resumes at ``env_steps``, later
        points of the earlier process are discarded.
        """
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


def scalars(row: Row) -> dict[str, float]:
    """Returns the metrics of ``row`` that are plotted in TensorBoard and Weights & Biases, by name.

    These are the numbers with a "/" in their name, and the step counters, which get the prefix
    "charts/".
    """
    tagged = {tag: value for tag, value in row.items() if "/" in tag}
    tagged |= {
        f"charts/{name}": row[name]
        for name in ("env_steps", "frames", "cluster_env_steps")
        if name in row
    }
    return {tag: value for tag, value in tagged.items() if isinstance(value, int | float)}


def read_rows(path: Path) -> Iterator[dict[str, Any]]:
    """Yields each line of the JSONL file ``path`` as a dict of metrics. Skips broken lines."""
    with path.open(encoding="utf-8", errors="replace") as file:
        yield from parse_rows(file)


def parse_rows(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """Parses each JSON line into a dict of metrics. Skips broken lines, such as a crash leaves."""
    for line in lines:
        try:
            row = json.loads(line)
        except (ValueError, RecursionError):
            continue
        if isinstance(row, dict):
            yield row


def jsonable(row: Row) -> dict[str, Value | None]:
    """Returns ``row`` with None in place of NaN and infinity, which JSON doesn't have."""
    return {
        key: None if isinstance(value, float) and not math.isfinite(value) else value
        for key, value in row.items()
    }


def format_line(row: Row) -> str:
    """Formats a row of metrics as the console's progress line: steps, speed, return and peers.

    Missing values are shown as "-".
    """
    env_steps = format_number(row, "env_steps")
    cluster_env_steps = format_number(row, "cluster_env_steps")
    mean_return = format_return(row.get("charts/episodic_return"), row.get("charts/crashed_share"))
    parts = [
        f"[{row['node']}]" if "node" in row else "",
        f"env_steps {env_steps} (cluster {cluster_env_steps})",
        f"SPS {format_speed(row.get('charts/SPS'))}",
        f"return {mean_return}",
        averaged_with(row),
    ]
    phase = str(row.get("phase", "running")).lower()
    if phase != "running":
        parts.append(phase)
    return "  ".join(part for part in parts if part)


def averaged_with(row: Row) -> str:
    """Formats the peer counts in a row of metrics, such as ``averaged with 2/3 peers``.

    The first number counts the peers that the node has averaged its parameters with in the last 30
    s. The second counts the live peers that it can average with.
    """
    averaged = format_number(row, "gossip/averaged")
    live = format_number(row, "gossip/live")
    return f"averaged with {averaged}/{live} peers"


def format_number(row: Row, key: str, form: str = ",.0f") -> str:
    """Formats the metric ``row[key]`` with the format spec ``form``, or gives "-" if missing."""
    value = row.get(key)
    return format(value, form) if isinstance(value, int | float) else "-"


def format_speed(value: object) -> str:
    """Formats steps per second, with two digits below 10, or gives "-" if it is not a number."""
    if not isinstance(value, int | float):
        return "-"
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def format_return(value: object, crashed_share: object = None) -> str:
    """Formats an episode return, or gives "-" if ``value`` is not a number.

    Returns below 10 get two decimals instead of one, because many tasks have returns from 0 to 1.
    If episodes have crashed, their share follows: ``-20.5 (3 % crashed)``.
    """
    if not isinstance(value, int | float) or math.isnan(value):
        return "-"
    decimals = 1 if abs(value) >= 10 else 2
    text = f"{value:.{decimals}f}"
    if isinstance(crashed_share, int | float) and crashed_share > 0:
        return f"{text} ({max(100 * crashed_share, 1):.0f} % crashed)"
    return text


def format_evaluation(row: Row, measure: str) -> str:
    """Formats the evaluation result in a row of metrics, such as ``return -20.5``.

    ``measure`` is the name of the metric that ranks models. Unless it is "return", its value is
    added: ``return -20.5 and env/waiting_time 8.1``.
    """
    text = f"return {format_return(row.get(EVAL_RETURN), row.get(EVAL_CRASHED))}"
    if EVAL + measure == EVAL_RETURN:
        return text
    return f"{text} and {measure} {format_number(row, EVAL + measure, '.4g')}"


def format_percent(row: Row, key: str) -> str:
    """Formats the fraction ``row[key]`` as a percentage such as "12.5 %", or "-" if missing."""
    value = row.get(key)
    return f"{100 * value:.1f} %" if isinstance(value, int | float) else "-"
