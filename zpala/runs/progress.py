"""Summarises the progress of a run from the newest metrics of its nodes.

``zpala node``, ``launch``, ``status`` and the dashboard only draw the result of ``progress_of``.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from zpala.gossip.phases import LEARNING, Phase
from zpala.runs.log_tailing import last_row
from zpala.runs.metrics_log import OF_NODE, OF_RUN, Row, format_return, is_number, numbers_of


class DisplayState(StrEnum):
    """The words for a node's state in ``zpala launch``, ``status``, ``stop`` and the dashboard."""

    NOT_STARTED = "not started"
    QUEUED = "queued"
    STARTING = "starting"
    RUNNING = "running"
    FINISHING = "finishing"
    FINISHED = "finished"
    STOPPED = "stopped"
    FAILED = "failed"
    UNREACHABLE = "unreachable"
    UNKNOWN = "unknown"


LAG_SHARE = 0.1  # If its episodes cover this share of the run, the training return says little about the final agent.
_LIVE = (DisplayState.RUNNING, DisplayState.FINISHING)
_ABSENT = (DisplayState.QUEUED, DisplayState.FAILED, DisplayState.UNREACHABLE)


class NodeMetrics(NamedTuple):
    """The newest value of each metric of a node. The ``row`` is untrusted, and may lack any metric."""

    row: Row
    state: DisplayState = DisplayState.RUNNING
    is_plausible: bool = True


class Progress(NamedTuple):
    """The progress of a run, as some of its nodes see it. None stands for a value that is unknown."""

    env_steps: int  # the env_steps of the whole run
    own_env_steps: int  # the env_steps of the summarised nodes
    fraction: float  # the spent share of the budget, from 0 to 1; without a budget, 0
    seconds_left: float | None
    sps: float | None
    training_return: float | None
    crashed_share: float | None
    episodes: float | None  # the number of episodes in the training return
    episode_length: float | None  # their mean number of steps
    episode_span: float | None  # the share of the run for which an episode has lasted
    peers: str  # The worst-connected node averages with these, for example "3/7 peers".
    waiting_share: float | None  # the largest share of its time that a node has waited for its peers
    distance: float | None  # the largest relative distance between a node's model and a peer's

    @property
    def return_text(self) -> str:
        return format_return(self.training_return, self.crashed_share)

    def texts(self, *, verbose: bool = False) -> dict[str, str]:
        """Returns the main values by label, as the cells of a table."""
        texts = {"SPS": format_speed(self.sps), "training return": self.return_text, "averaged with": self.peers}
        if verbose:
            texts["time waiting"] = "-" if self.waiting_share is None else f"{100 * self.waiting_share:.1f} %"
            texts["distance to peers"] = "-" if self.distance is None else f"{self.distance:.1e}"
        return texts

    def line(self, *, verbose: bool = False) -> str:
        """Returns the main values in a line, such as ``SPS 1,234  training return 431.2``."""
        return "  ".join(f"{label} {text}" for label, text in self.texts(verbose=verbose).items() if text)

    def describe_return(self) -> str:
        """Formats the training return as the result of a run without evaluations, or gives "" if it has no episode."""
        if not self.episodes:
            return ""
        # Scripts read the number after the first word.
        return f"return {self.return_text} (training return of the last {self.episodes:.0f} episodes)"

    def describe_lag(self) -> str:
        """Returns a line that says that the training return is not the final agent's, or "" if it nearly is."""
        window = (self.episodes or 0) * (self.episode_length or 0) / max(1, self.env_steps)
        share = min(1.0, max(window, self.episode_span or 0.0))
        if not self.episodes or share < LAG_SHARE:
            return ""
        return (
            f"this return lags behind the agent: its episodes cover the last {100 * share:.0f} % of the run. "
            "An evaluation gives the return of the final agent"
        )


def progress_of(nodes: Sequence[NodeMetrics], budget: int | None = None) -> Progress:
    """Returns the progress of the run of ``nodes``. A single node gives its own speed and peers.

    ``budget`` is the run's total env_steps. The nodes themselves report how much of a budget in time is left.
    """

    def total(name: str, combine: Callable[[list[float]], float], among: Sequence[NodeMetrics]) -> float | None:
        values = [value for node in among if is_number(value := node.row.get(name))]
        return combine(values) if values else None

    current = _current(nodes)
    live = [node for node in nodes if node.state in _LIVE]
    # At the end of the run, the nodes finish one after the other.
    finished = [node for node in nodes if node.state is DisplayState.FINISHED]
    own_env_steps = int(total("env_steps", sum, nodes) or 0)
    env_steps = max(own_env_steps, int(total("cluster_env_steps", max, nodes) or 0))
    steps_left = budget - env_steps if budget else 0
    rate = total("charts/cluster_SPS", max, live) or 0
    fractions = [env_steps / budget if budget else 0.0]
    estimates_s = [steps_left / rate] if 0 < steps_left <= 1e9 * rate else []
    newest = max((numbers_of(node.row) for node in nodes), key=lambda row: row.get("cluster_time_s", 0), default={})
    if "time_left_s" in newest:
        fractions.append(newest.get("progress", 0.0))
        if live and 0 < newest["time_left_s"] <= 1e9:
            estimates_s.append(newest["time_left_s"])
    # Each node logs its own estimate of the run's return.
    mean_return, crashed_share = OF_NODE if total(OF_RUN[0], max, current) is None else OF_RUN
    return Progress(
        env_steps=env_steps,
        own_env_steps=own_env_steps,
        fraction=min(max(fractions), 1.0),  # The last updates may exceed the budget.
        seconds_left=min(estimates_s, default=None),
        sps=total("charts/SPS", sum, live + finished),
        training_return=total(mean_return, fmean, current),
        crashed_share=total(crashed_share, fmean, current),
        episodes=total(f"{OF_RUN[0]}_count", max, current) or total(f"{OF_NODE[0]}_count", max, current),
        episode_length=total("charts/episodic_length", fmean, current),
        episode_span=total("charts/episodic_span", fmean, current),
        peers=_describe_peers([node.row for node in current if node.state in _LIVE]),
        waiting_share=total("gossip/staleness_wait_fraction", max, current),
        distance=total("gossip/consensus_distance", max, current),
    )


def read_progress(run: Path, budget: int | None = None) -> Progress:
    """Returns the progress in the files of the directory ``run``, which has no speed, time left or peers."""
    return progress_of([NodeMetrics(last_row(node), DisplayState.UNKNOWN) for node in run.glob("nodes/*")], budget)


def _current(nodes: Sequence[NodeMetrics]) -> list[NodeMetrics]:
    """Returns the nodes whose metrics describe the run best. A node that has ended early has a stale return."""
    present = [node for node in nodes if node.state not in _ABSENT] or nodes
    positions = [numbers_of(node.row).get("cluster_env_steps", 0) for node in present]
    threshold = 0.99 * max(positions, default=0)
    current = [node for node, at in zip(present, positions, strict=True) if node.state in _LIVE or at >= threshold]
    return [node for node in current if node.is_plausible] or current


def _describe_peers(rows: Sequence[Row]) -> str:
    """Formats with how many of its live peers the worst-connected node has recently averaged its model.

    The text is empty for the only node of a run, and for a node that is loading a peer's state or has only just
    connected.
    """

    def connectivity(row: Row) -> tuple[float, float, float]:
        numbers = numbers_of(row)
        averaged = numbers.get("gossip/averaged", 0)
        live = numbers.get("gossip/live", 0)
        return averaged / max(live, 1), live, averaged

    row = min((row for row in rows if "gossip/live" in row), key=connectivity, default={})
    _, live, averaged = connectivity(row)
    if averaged and live:
        return f"{averaged:,.0f}/{live:,.0f} peers"
    is_learning = str(row.get("phase", Phase.RUNNING)) in LEARNING
    expects_peers = is_learning and (row.get("gossip/exchanges") or row.get("gossip/unmet"))
    return "no peer" if expects_peers and not live else ""


def format_speed(per_second: float | None) -> str:
    if per_second is None:
        return "-"
    return f"{per_second:,.0f}" if per_second >= 10 else f"{per_second:.2g}"
