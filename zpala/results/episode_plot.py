"""``zpala plot --episode``: plots an episode of the agent, and of any hand-written controller with the same seed."""

from __future__ import annotations

import csv
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import chain, cycle, product
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from gymnasium import spaces

from zpala.environments.adapters.base import EnvAdapter
from zpala.environments.adapters.episode_metrics import metrics_of
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.errors import ConfigError, list_names
from zpala.results.evaluate import CONTROLLER, cut_off_steps, has_declared_end
from zpala.results.figures import COLOURS, GREY, check_picture, drawing
from zpala.results.output_files import points_file, writing
from zpala.results.rollouts import (
    PolicyStep,
    action_sampler,
    compare_with_training,
    controller_turns,
    load_agent,
    recording_pool,
    turns,
)
from zpala.rl.action_spaces import NO_BOUND
from zpala.runs.code_trust import settings_for_comparing
from zpala.runs.trained_models import TrainedModel, load_agents, load_trained
from zpala.system.tables_and_progress import progress

if TYPE_CHECKING:
    from matplotlib.axes import Axes

AGENT = "agent"
_FIRST_COLUMNS = ("player", "step")  # The CSV file begins with these columns.
# Without --show, the figure has the first few quantities of each group.
SHOWN = {"observation": 6, "action": 4, "reward": 1, "info": 4}
PANELS_MAX = 40
IMAGE_NUMBERS = 1_000  # An array with several axes and more numbers than this counts as an image, and is left out.
PANELS_PER_COLUMN = 6
PANEL_INCHES = (5.6, 1.45)

Point = dict[str, float]  # the quantities of one step, by name
Panel = tuple[str, ...]  # the names of the quantities that share their axes


@dataclass(slots=True)
class EpisodeTrace:
    """The observations, actions, rewards and info values at each step of one episode, and the action bounds."""

    points: list[Point]
    bounds: dict[str, list[float]]
    return_: float = 0.0
    ending: str = ""  # the label's suffix for a crash or a cut-off; empty if the episode ended normally


def draw_episode(
    run: Path,
    out: Path,
    *,
    show: Sequence[str] = (),
    seed: int = 0,
    stochastic: bool | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> str:
    """Plots an episode's observations, actions, rewards and info values, writes them as CSV, and returns a summary.

    The glob patterns ``show`` select the quantities to plot. The CSV file has all of them.
    """
    check_picture(out)
    points = points_file(out, _FIRST_COLUMNS)
    trained = load_trained(run, overrides=overrides, trust=trust)
    limit = cut_off_steps(load_agents([run])[0])
    settings = trained.config.environment
    configs = zip(
        (AGENT, CONTROLLER), settings_for_comparing(trained.manifest, run, overrides, trust=trust), strict=True
    )
    sampler = action_sampler(trained.manifest, stochastic, seed)
    with progress(f"playing {settings.label}"):
        traces = {
            player: _play(trained._replace(config=config), player, seed, sampler, limit)
            for player, config in configs
            if config
        }
    found = dict.fromkeys(name for trace in traces.values() for point in trace.points for name in point)
    names = sorted(found, key=lambda name: list(SHOWN).index(_group(name)))
    with writing(points) as path, path.open("w", encoding="utf-8", newline="") as file:  # Plotting may still fail.
        writer = csv.DictWriter(file, [*_FIRST_COLUMNS, *names], lineterminator="\n")
        writer.writeheader()
        for player, trace in traces.items():
            for step, point in enumerate(trace.points):
                writer.writerow({"player": player, "step": step, **{name: f"{point[name]:.7g}" for name in point}})
    shown = _panels(names, show)
    labels = {player: f"{player}: return {trace.return_:.4g}{trace.ending}" for player, trace in traces.items()}
    columns = math.ceil(len(shown) / PANELS_PER_COLUMN)
    rows = math.ceil(len(shown) / columns)
    with drawing(out, PANEL_INCHES[0] * columns, PANEL_INCHES[1] * rows + 0.9) as figure:
        figure.suptitle(f"One episode of {settings.label}, with --seed {seed}")
        for column, part in enumerate(figure.subfigures(1, columns, squeeze=False)[0]):
            panels = part.subplots(rows, sharex=True, squeeze=False)[:, 0]
            column_names = shown[column * rows : (column + 1) * rows]
            for axes, panel in zip(panels, column_names, strict=False):
                _draw_panel(axes, panel, traces)
            for unused in panels[len(column_names) :]:
                unused.set_visible(False)
            panels[len(column_names) - 1].set_xlabel("step")
            panels[len(column_names) - 1].tick_params(labelbottom=True)
        lines = figure.axes[0].lines[: len(traces)]
        figure.legend(lines, labels.values(), loc="outside lower center", ncols=2, frameon=False)
    hidden = [name for name in names if name not in chain(*shown)]
    hint = [f"--show also draws {list_names(hidden, 6)}"] if hidden else []
    return "\n".join([*labels.values(), *hint, f"picture: {out}", f"points:  {points}"])


def _play(trained: TrainedModel, player: str, seed: int, sampler: torch.Generator | None, limit: float) -> EpisodeTrace:
    """Plays one episode from ``reset(seed=seed)``. ``player`` selects the agent or the hand-written controller."""
    config, parameters, wrapper_states, manifest = trained
    settings = config.environment
    options = PoolOptions(states=wrapper_states, reseeds=True)
    with recording_pool(settings, seed, options) as pool:
        if has_declared_end(settings, pool):
            limit = math.inf
        if player == CONTROLLER:
            return _record(controller_turns(pool), pool, limit)
        compare_with_training(config, pool.format.spec, manifest)
        agent = load_agent(config, pool.format.spec, parameters, torch.device("cpu"))
        return _record(turns(agent, pool, sampler), pool, limit)


def _record(steps: Iterator[PolicyStep], pool: EnvironmentPool, limit: float) -> EpisodeTrace:
    """Records one episode of the pool's first environment. With several agents, series names end with the agent."""
    suffixes = [f" of {agent}" for agent in pool.format.agents] or [""]
    row = pool.row.part(slice(len(suffixes)))
    trace = EpisodeTrace([], {})
    if isinstance(space := pool.format.action_space, spaces.Box):
        highs = _numbers("action", space.high)
        for (name, low), suffix in product(_numbers("action", space.low).items(), suffixes):
            trace.bounds[name + suffix] = [bound for bound in (low, highs[name]) if abs(bound) < NO_BOUND]
    before: dict[int, Point] = {}  # the observation and the action of each agent that acts
    for turn in steps:
        ended = next((episode for episode in turn.ended if episode.environment == 0), None)
        point = {
            name + suffixes[column]: value
            for column, numbers in before.items()
            if row.valid[column]
            for name, value in (numbers | {"reward": float(row.raw_reward[column])}).items()
        }
        if point:
            trace.points.append(point if ended and ended.crashed else point | pool.inspect(_info_numbers))
        if ended or len(trace.points) >= limit:
            trace.return_ = (ended or pool.running(0)).return_
            if not ended or ended.crashed:
                trace.ending = f", {'crashed' if ended else 'cut off'} after {len(trace.points):,} steps"
            break
        actions = pool.format.for_simulator(turn.actions)
        observed = pool.inspect(_observation_numbers)
        before = {n: observed[n] | _numbers("action", actions[n]) for n in range(len(suffixes)) if n in observed}
    return trace


def _numbers(name: str, value: Any) -> Point:
    """Returns the numbers in nested dictionaries, tuples and arrays, with names such as "observation.tank.2"."""
    if isinstance(value, Mapping | tuple):
        parts = value.items() if isinstance(value, Mapping) else enumerate(value)
        return {key: number for part, inner in parts for key, number in _numbers(f"{name}.{part}", inner).items()}
    array = np.asarray(value)
    if array.dtype.kind not in "biuf" or (array.ndim > 1 and array.size > IMAGE_NUMBERS):
        return {}
    if array.size == 1:
        return {name: float(array.item())}
    return {".".join([name, *map(str, index)]): float(array[index]) for index in np.ndindex(array.shape)}


def _observation_numbers(simulator: EnvAdapter) -> dict[int, Point]:
    return {column: _numbers("observation", value) for column, value in simulator.own_observations().items()}


def _info_numbers(simulator: EnvAdapter) -> Point:
    return {name.replace("env/", "info.", 1): value for name, value in metrics_of(simulator.step_info()).items()}


def _group(name: str) -> str:
    return next(group for group in SHOWN if name.startswith(group))


def _panels(names: Sequence[str], patterns: Sequence[str]) -> list[Panel]:
    """Returns the series to draw in each subplot: one series, or all matches of a pattern that has commas.

    Without ``patterns``, it takes the reward and the first few observations, actions and info values; see ``SHOWN``.
    """
    if not names:
        raise ConfigError("the simulator has crashed in its first step, so there is nothing to draw.")
    if not patterns:
        return [(name,) for group in SHOWN for name in [n for n in names if _group(n) == group][: SHOWN[group]]]
    chosen: list[Panel] = []
    for pattern in patterns:
        matching = [name for part in pattern.split(",") for name in _matching(names, part.strip())]
        panels = [tuple(matching)] if "," in pattern else [(name,) for name in matching]
        chosen += [panel for panel in panels if panel not in chosen]
    if len(chosen) > PANELS_MAX:
        raise ConfigError(
            f"--show: {len(chosen)} quantities match, and a picture has room for {PANELS_MAX}. Choose fewer."
        )
    return chosen


def _matching(names: Sequence[str], pattern: str) -> list[str]:
    """Returns the ``names`` that the glob ``pattern`` matches, as a whole or up to a dot or space."""
    matching = [name for name in names if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}[. ]*")]
    if not matching:
        raise ConfigError(f"--show {pattern}: the episode has no such quantity. It has {list_names(names, 30)}.")
    return matching


def _draw_panel(axes: Axes, names: Panel, traces: Mapping[str, EpisodeTrace]) -> None:
    """Draws the series ``names`` in one subplot, solid for the agent and dashed for the hand-written controller.

    The first series has a colour for each of the two players. Each further series has one colour for both.
    """
    further_colours = ((colour, colour) for colour in cycle(("black", *COLOURS[2:])))
    for name, colours in zip(names, chain([COLOURS], further_colours), strict=False):
        for colour, dashes, trace in zip(colours, ("-", "--"), traces.values(), strict=False):
            values = [point.get(name, math.nan) for point in trace.points]
            style = "steps-post" if _group(name) == "action" else "default"
            marker = "." if np.count_nonzero(np.isfinite(values)) == 1 else ""  # A single point needs a marker.
            axes.plot(values, color=colour, linestyle=dashes, linewidth=1.4, drawstyle=style, marker=marker)
    if len(names) > 1:
        axes.legend(axes.lines[len(traces) :: len(traces)], names[1:], fontsize="small", frameon=False)
    for bound in traces[AGENT].bounds.get(names[0], ()):
        axes.axhline(bound, color=GREY, linestyle=":", linewidth=1.0)
    axes.set_title(names[0], loc="left", fontsize="medium")
    axes.grid(visible=True, linewidth=0.5, alpha=0.4)
    axes.spines[["top", "right"]].set_visible(False)
