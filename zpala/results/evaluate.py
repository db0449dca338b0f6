"""``zpala eval``: evaluates the final agent of every node and their average, and measures the distance between the nodes.

Reads run directories, writes nothing. All agents get the same episodes, with other seeds than in training. Each environment runs a fixed
number of episodes, so that short ones, which end first, don't count more often than long ones.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

import gymnasium
import numpy as np
import torch
from rich import box
from rich.table import Table

from zpala.config.measures import RETURN
from zpala.config.sections import Config, EnvironmentConfig
from zpala.errors import ConfigError
from zpala.results.agent import Turn, checked_specification, load_agent, specification_here, turns
from zpala.results.hanging import call_unless_it_hangs
from zpala.rl.environments.crashes import CrashMonitor
from zpala.rl.environments.episode_metrics import MetricFilter, metric_means
from zpala.rl.environments.instances import EVALUATION_MAX, Instance, temporary_instances
from zpala.rl.environments.make import make_environments
from zpala.rl.environments.names import AtariGame, resolve
from zpala.rl.environments.stepping import Environments, EnvironmentSpec, Episode
from zpala.rl.environments.wrapper_state import Learned
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.metrics_log import format_return
from zpala.runs.ranking import Outcome
from zpala.runs.trained_models import (
    Parameters,
    learned_of,
    load_agents,
    mean_parameters,
    record_of,
)
from zpala.runs.trust import settings_for_playing
from zpala.system.cgroups import available_cores
from zpala.system.global_state import torch_threads
from zpala.system.tables_and_progress import METRICS_SHOWN, progress, text_of
from zpala.system.user_code.files import file_label

MEAN = "average"
CUT_OFF_STEPS = 10_000  # an episode without a time limit may always have this many env_steps
# it may also be this many times as long as the longest recent episode of training
CUT_OFF_FACTOR = 10
_PURPOSE = 0x6576616C  # makes the seeds of evaluation differ from those of training


@dataclass(frozen=True, slots=True)
class Score:
    """One agent's episodes. Returns are raw; ``distance`` = ||x - mean|| / ||mean||, 0 for the average itself; ``metrics``: means of the
    environment's own, such as env/is_success. ``crashed_share``: the share of episodes that a crash of the simulator has ended; they count
    with their return so far. ``outcomes``: "return", "crashed" and the metrics of each episode."""

    node: str
    episodes: int
    mean: float
    median: float
    std: float
    minimum: float
    maximum: float
    length: float
    distance: float
    metrics: Mapping[str, float]
    crashed_share: float
    outcomes: tuple[Outcome, ...] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The scores of all agents, the average (if any) last. ``missing``: why nodes could not be evaluated, a sentence each.

    ``warning`` tells how many episodes were cut off; it is empty if none was.
    """

    environment: str
    greedy: bool
    scores: tuple[Score, ...]
    missing: tuple[str, ...] = ()
    warning: str = ""

    @property
    def max_distance(self) -> float:
        """The largest relative distance of a node from the mean."""
        return max(score.distance for score in self.scores)

    def json(self) -> str:
        """All numbers as one JSON document."""
        document: dict[str, Any] = {
            "environment": self.environment,
            "greedy": self.greedy,
            "max_distance": self.max_distance,
        }
        document |= {
            "scores": [asdict(score) for score in self.scores],
            "missing": self.missing,
            "warning": self.warning,
        }
        return json.dumps(document, indent=2)

    def __repr__(self) -> str:
        """The table, as a notebook shows it."""
        return self.table()

    def table(self) -> str:
        """One row per agent."""
        title = f"{file_label(self.environment)}, {'greedy' if self.greedy else 'sampled'} actions"
        metrics = list(dict.fromkeys(name for score in self.scores for name in score.metrics))
        returns = ("mean return", "median", "std", "min", "max", "length")
        columns = ("agent", "episodes", *returns, *metrics[:METRICS_SHOWN], "distance from average")
        used = len(columns) - (len(self.scores) == 1)  # one agent has no distance
        table = Table(
            *columns[:used], box=box.SIMPLE_HEAD, pad_edge=False, title=title, title_justify="left"
        )
        for column in table.columns[1:]:
            column.justify = "right"
        for score in self.scores:
            mean = format_return(score.mean, score.crashed_share)
            values = (score.median, score.std, score.minimum, score.maximum, score.length)
            own = (
                f"{score.metrics[name]:.4g}" if name in score.metrics else "-"
                for name in metrics[:METRICS_SHOWN]
            )
            cells = (
                score.node,
                str(score.episodes),
                mean,
                *(format_return(value) for value in values),
                *own,
                f"{score.distance:.2e}",
            )
            table.add_row(*cells[:used])
        further = (
            [f"--json also shows {', '.join(metrics[METRICS_SHOWN:])}"]
            if metrics[METRICS_SHOWN:]
            else []
        )
        if self.warning:
            further.append(f"warning: {self.warning}")
        return "\n".join(
            [text_of(table), *further, *(f"missing: {reason}" for reason in self.missing)]
        )


def evaluate_runs(
    runs: Sequence[Path],
    *,
    episodes: int,
    node: str | None = None,
    checkpoint: str | None = None,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    num_envs: int | None = None,
    instances: Sequence[Instance] = (),
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> Evaluation:
    """Plays ``episodes`` episodes with every node of ``runs`` that has a checkpoint, and with their mean parameters.

    Args:
        runs, checkpoint: see ``agents``.
        node: only this node's agent, named as in hosts.txt or as its directory; distances are 0 then.
        stochastic: sample from the policy instead of taking its most probable action.
        num_envs, instances: See ``play``.
        overrides: settings that differ from the run's: dotted name -> value.
        trust: See ``trained``.

    Raises:
        RunDirectoryError: no node has a checkpoint that can be read, or their networks differ.
        ConfigError: there is no such node or device.
    """
    try:
        wanted_device = torch.device(device)
    except RuntimeError:
        raise ConfigError(f"--device {device}: no such device. Use cpu, cuda or cuda:1.") from None
    if wanted_device.type == "cuda" and (wanted_device.index or 0) >= torch.cuda.device_count():
        raise ConfigError(
            f"--device {device}: this machine shows {torch.cuda.device_count()} CUDA device(s). Use --device cpu."
        )
    checkpoints, missing = load_agents(runs, node, checkpoint)
    record = record_of(*checkpoints)
    config = settings_for_playing(record, runs[0], overrides, trust=trust)
    spec = checked_specification(config, record, instances[0] if instances else None)
    mean = mean_parameters(checkpoints)
    players: list[tuple[str, Parameters, Sequence[Learned]]] = [
        (each.node, each.model, each.learned) for each in checkpoints
    ]
    if len(players) > 1:
        players.append((MEAN, mean, learned_of(checkpoints)))
    scores = []
    finite = MetricFilter()
    total = episodes * len(players)
    limit = _step_limit(config.environment, checkpoints)
    cut_off = 0
    with progress(f"evaluating {config.environment.label}") as advance:
        for index, (name, parameters, learned) in enumerate(players):

            def played(count: int, before: int = index * episodes) -> None:
                advance((before + count) / total)

            games = play(
                config,
                parameters,
                learned,
                episodes=episodes,
                limit=limit,
                stochastic=stochastic,
                seed=seed,
                device=device,
                played=played,
                spec=spec,
                num_envs=num_envs,
                instances=instances,
            )
            scores.append(_score(name, games, relative_distance(parameters, mean), finite))
            cut_off += len([game for game in games if game.length >= limit])
    warning = ""
    if cut_off:
        warning = (
            f"{cut_off} of {total} episodes did not end within {limit:,} env_steps, and count with their return so far. "
            "Give the environment a time limit, for example with environment.max_episode_steps."
        )
    return Evaluation(config.environment.id, not stochastic, tuple(scores), tuple(missing), warning)


def _step_limit(settings: EnvironmentConfig, checkpoints: Sequence[Checkpoint]) -> float:
    """The env_steps after which an episode is cut off; infinite if the environment is known to have a time limit.

    Episodes that end in training may be endless without exploration.
    """
    named = resolve(settings.id)
    registered = gymnasium.registry.get(named) if isinstance(named, str) else None
    if (
        settings.max_episode_steps
        or isinstance(named, AtariGame)
        or (registered and registered.max_episode_steps)
    ):
        return math.inf
    lengths = [
        length
        for checkpoint in checkpoints
        for _, length, *_ in checkpoint.state.get("report", {}).get("episodes", ())
    ]
    return max(CUT_OFF_STEPS, CUT_OFF_FACTOR * int(max(lengths, default=0)))


def relative_distance(parameters: Parameters, mean: Parameters) -> float:
    """||x - mean|| / ||mean|| over all parameters together, without running statistics, in double precision."""
    names = [name for name in mean if not name.startswith(STATISTICS)]
    difference = sum(
        float(np.sum(np.square(parameters[name].astype(np.float64) - mean[name]))) for name in names
    )
    norm = sum(float(np.sum(np.square(mean[name].astype(np.float64)))) for name in names)
    return float(np.sqrt(difference / norm)) if norm > 0 else 0.0


def play(
    config: Config,
    parameters: Parameters,
    learned: Sequence[Learned] = (),
    *,
    episodes: int,
    limit: float = CUT_OFF_STEPS,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    played: Callable[[int], None] = lambda count: None,
    spec: EnvironmentSpec | None = None,
    num_envs: int | None = None,
    instances: Sequence[Instance] = (),
) -> list[Episode]:
    """Plays exactly ``episodes`` episodes with one agent, a fixed share of them in each environment.

    Args:
        learned: by the wrappers of environments in training. Their running statistics stay as they are.
        limit: An episode is cut off after this many env_steps.
        played: called with the number of episodes that have ended.
        spec: The environment's spec, if the caller has it already.
        num_envs: The number of environments at once, up to ``EVALUATION_MAX``. The default is ``environment.num_envs``.
        instances: ``EVALUATION_MAX`` identities for the environments. The default is those of a command outside a run.
    Raises:
        EnvironmentFailed: Simulators crash too often to be replaced, or one hangs and there are no workers.
    """
    settings = config.environment
    spec = spec or specification_here(settings)
    # Small networks gain nothing from a second thread, and would wait for it on a busy machine.
    threads = (
        1 if len(spec.observation_shape) <= 1 else min(torch.get_num_threads(), available_cores())
    )
    with torch_threads(threads):
        agent = load_agent(config, spec, parameters, torch.device(device))

    def play_all(alive: Callable[[], None]) -> list[Episode]:
        games: list[Episode] = []
        with (
            torch_threads(threads),
            temporary_instances(EVALUATION_MAX, evaluation=True) as temporary,
        ):
            # new environments take over the shares of those that were cut off
            while remaining := episodes - len(games):
                count = min(remaining, num_envs or settings.num_envs, EVALUATION_MAX)
                used = (instances or temporary)[:count]
                environments, sampler = _environments_and_sampler(
                    settings, spec, used, (seed, len(games)), alive
                )
                with closing(environments):
                    steps = turns(agent, environments, learned, sampler if stochastic else None)
                    for game in _equal_shares(steps, environments, remaining, limit):
                        games.append(game)
                        played(len(games))
        return games

    if settings.worker_count:
        return play_all(lambda: None)
    return call_unless_it_hangs(play_all, settings.timeout_s)


def _equal_shares(
    steps: Iterator[Turn], environments: Environments, episodes: int, limit: float
) -> Iterator[Episode]:
    """Yields each environment's share of ``episodes``. A share ends early with an episode that is cut off after ``limit`` env_steps."""
    count = environments.num_envs
    remaining = [len(range(index, episodes, count)) for index in range(count)]
    began_at = [0] * count
    for step, turn in enumerate(steps):
        for episode in turn.ended:
            began_at[episode.environment] = step + 1 if environments.resets_on_next_step else step
            if remaining[episode.environment]:
                remaining[episode.environment] -= 1
                yield episode
        for index in range(count):
            length = step - began_at[index]
            if remaining[index] and length >= limit:
                remaining[index] = 0
                yield Episode(index, environments.running(index).return_, length)
        if not any(remaining):
            return


def _environments_and_sampler(
    settings: EnvironmentConfig,
    spec: EnvironmentSpec,
    instances: Sequence[Instance],
    seed: Sequence[int],
    alive: Callable[[], None],
) -> tuple[Environments, torch.Generator]:
    """Creates the environments, or one if several fail, and the generator that samples actions. ``seed`` determines both."""
    count = len(instances)
    *words, sampler_seed = (
        np.random.SeedSequence([_PURPOSE, *seed]).generate_state(count + 1).tolist()
    )
    try:
        environments = make_environments(
            settings.id,
            count,
            seeds=[word & 0x7FFFFFFF for word in words],
            instances=instances,
            num_threads=torch.get_num_threads(),
            action_masks=spec.masked is not None,
            monitor=CrashMonitor(count, settings.crash_penalty),
            timeout_s=settings.timeout_s,
            alive=alive,
            **settings.options(),
        )
    except Exception:
        if count == 1 or settings.worker_count:
            raise
        # some emulators work only once in a process
        return _environments_and_sampler(settings, spec, instances[:1], seed, alive)
    return environments, torch.Generator().manual_seed(sampler_seed)


def _score(name: str, games: Sequence[Episode], distance: float, finite: MetricFilter) -> Score:
    returns = np.array([game.return_ for game in games])
    outcomes = tuple(
        {RETURN: game.return_, "crashed": game.crashed, **finite(game.metrics)} for game in games
    )
    return Score(
        node=name,
        episodes=len(games),
        mean=float(returns.mean()),
        median=float(np.median(returns)),
        std=float(returns.std()),
        minimum=float(returns.min()),
        maximum=float(returns.max()),
        length=float(np.mean([game.length for game in games])),
        distance=distance,
        metrics=metric_means(finite(game.metrics) for game in games),
        crashed_share=len([game for game in games if game.crashed]) / len(games),
        outcomes=outcomes,
    )
