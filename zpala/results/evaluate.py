"""``zpala eval``: evaluates the agent of every node, and the average of their parameters.

It also measures how far the nodes' parameters are from that average. It reads run directories and
writes nothing. All agents get the same seeds, which differ from those of training. Each environment
plays a fixed number of episodes. Otherwise short episodes, which end first, would count more often
than long ones.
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
from zpala.rl.environments.wrapper_state import WrapperState
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.metrics_log import format_return
from zpala.runs.ranking import Outcome
from zpala.runs.trained_models import (
    Parameters,
    load_agents,
    mean_parameters,
    record_of,
    wrapper_states_of,
)
from zpala.runs.trust import settings_for_playing
from zpala.system.cgroups import available_cores
from zpala.system.global_state import torch_threads
from zpala.system.tables_and_progress import METRICS_SHOWN, progress, render_table
from zpala.system.user_code.files import file_label

MEAN = "average"
# Without a time limit, an episode is cut off after CUT_OFF_STEPS env_steps, or after
# CUT_OFF_FACTOR times the length of the longest recent training episode, whichever is more.
CUT_OFF_STEPS = 10_000
CUT_OFF_FACTOR = 10
_SEED_SALT = 0x6576616C  # makes the seeds of evaluation differ from those of training


@dataclass(frozen=True, slots=True)
class Score:
    """The evaluation result of one agent. Returns are sums of raw rewards.

    Attributes:
        node: Name of the agent's node, or "average" for the mean parameters of all nodes.
        episodes: Number of episodes.
        mean: Mean return.
        median: Median return.
        std: Standard deviation of the returns.
        minimum: Lowest return.
        maximum: Highest return.
        length: Mean length of an episode, in env_steps.
        distance: Relative distance of the agent's parameters x from the mean of all nodes,
            ``||x - mean|| / ||mean||``. It is 0 for the average itself.
        metrics: Means of the environment's own metrics by name, such as ``env/is_success``.
        crashed_share: Share of the episodes that ended with a crash of the simulator. They count
            with their return up to the crash.
        outcomes: One dictionary per episode, with "return", "crashed" and the episode's metrics.

    Example:
        ```python
        for score in zpala.evaluate("runs/latest").scores:
            print(score.node, score.mean, score.metrics)
        ```
    """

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
    """The result of ``zpala.evaluate``: one score for each agent.

    Attributes:
        environment: The environment's id.
        greedy: Whether the agents took their best actions instead of sampling them.
        scores: One score per node. With several nodes, the score of their average follows as the
            last one.
        missing: Messages that explain why some nodes could not be evaluated.
        warning: A message that tells how many episodes were cut off, or "" if none was.

    Example:
        ```python
        evaluation = zpala.evaluate("runs/latest", episodes=20)
        print(evaluation.table())
        mean_return = evaluation.scores[-1].mean
        ```
    """

    environment: str
    greedy: bool
    scores: tuple[Score, ...]
    missing: tuple[str, ...] = ()
    warning: str = ""

    @property
    def max_distance(self) -> float:
        """The largest relative distance of a node's parameters from the mean of all nodes."""
        return max(score.distance for score in self.scores)

    def json(self) -> str:
        """Returns all results as a JSON string, as ``zpala eval --json`` prints it."""
        document: dict[str, Any] = {
            "environment": self.environment,
            "greedy": self.greedy,
            "max_distance": self.max_distance,
            "scores": [asdict(score) for score in self.scores],
            "missing": self.missing,
            "warning": self.warning,
        }
        return json.dumps(document, indent=2)

    def __repr__(self) -> str:
        """Returns the table, so that a notebook shows it."""
        return self.table()

    def table(self) -> str:
        """Returns a text table with one row per agent, followed by any warnings."""
        title = f"{file_label(self.environment)}, {'greedy' if self.greedy else 'sampled'} actions"
        metrics = list(dict.fromkeys(name for score in self.scores for name in score.metrics))
        returns = ("mean return", "median", "std", "min", "max", "length")
        columns = ("agent", "episodes", *returns, *metrics[:METRICS_SHOWN], "distance from average")
        column_count = len(columns)
        if len(self.scores) == 1:
            column_count -= 1  # A single agent has no distance.
        table = Table(
            *columns[:column_count],
            box=box.SIMPLE_HEAD,
            pad_edge=False,
            title=title,
            title_justify="left",
        )
        for column in table.columns[1:]:
            column.justify = "right"
        for score in self.scores:
            mean = format_return(score.mean, score.crashed_share)
            values = (score.median, score.std, score.minimum, score.maximum, score.length)
            metric_cells = (
                f"{score.metrics[name]:.4g}" if name in score.metrics else "-"
                for name in metrics[:METRICS_SHOWN]
            )
            cells = (
                score.node,
                str(score.episodes),
                mean,
                *(format_return(value) for value in values),
                *metric_cells,
                f"{score.distance:.2e}",
            )
            table.add_row(*cells[:column_count])
        lines = [render_table(table)]
        if hidden_metrics := metrics[METRICS_SHOWN:]:
            lines.append(f"--json also shows {', '.join(hidden_metrics)}")
        if self.warning:
            lines.append(f"warning: {self.warning}")
        lines.extend(f"missing: {reason}" for reason in self.missing)
        return "\n".join(lines)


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
    """Plays episodes with the agent of every node that has a checkpoint, and with their average.

    Args:
        runs: Run directories, one per machine, or the folder of one node or checkpoint.
        episodes: Number of episodes for each agent.
        node: The only node to evaluate, named as in hosts.txt or as its directory. The distance is
            0 then.
        checkpoint: "best" or the name of a checkpoint. The default is the newest.
        stochastic: Whether to sample from the policy instead of taking its most probable action.
        seed: Seed of the environments and of sampled actions.
        device: The PyTorch device for the network.
        num_envs: Number of environments that run at once, see ``play``.
        instances: A folder and a port index for each simulator. The default is temporary ones.
        overrides: Values that replace the run's settings, by dotted name.
        trust: Whether the code that the run names may be executed, even if this user has not
            trained it here.

    Raises:
        RunDirectoryError: No node has a readable checkpoint, or the nodes' networks differ.
        ConfigError: There is no such node or device.
    """
    try:
        wanted_device = torch.device(device)
    except RuntimeError:
        raise ConfigError(f"--device {device}: no such device. Use cpu, cuda or cuda:1.") from None
    if wanted_device.type == "cuda" and (wanted_device.index or 0) >= torch.cuda.device_count():
        raise ConfigError(
            f"--device {device}: this machine shows {torch.cuda.device_count()} CUDA device(s). "
            "Use --device cpu."
        )
    checkpoints, missing = load_agents(runs, node, checkpoint)
    record = record_of(*checkpoints)
    config = settings_for_playing(record, runs[0], overrides, trust=trust)
    spec = checked_specification(config, record, instances[0] if instances else None)
    mean = mean_parameters(checkpoints)
    agents: list[tuple[str, Parameters, Sequence[WrapperState]]] = [
        (saved.node, saved.model, saved.wrapper_states) for saved in checkpoints
    ]
    if len(agents) > 1:
        agents.append((MEAN, mean, wrapper_states_of(checkpoints)))
    scores = []
    metric_filter = MetricFilter()
    total = episodes * len(agents)
    limit = _step_limit(config.environment, checkpoints)
    cut_off = 0
    with progress(f"evaluating {config.environment.label}") as advance:
        for index, (name, parameters, wrapper_states) in enumerate(agents):

            def report_progress(count: int, before: int = index * episodes) -> None:
                """Shows that this agent has played ``count`` episodes, and others ``before``."""
                advance((before + count) / total)

            played = play(
                config,
                parameters,
                wrapper_states,
                episodes=episodes,
                limit=limit,
                stochastic=stochastic,
                seed=seed,
                device=device,
                on_episode=report_progress,
                spec=spec,
                num_envs=num_envs,
                instances=instances,
            )
            scores.append(_score(name, played, relative_distance(parameters, mean), metric_filter))
            cut_off += len([episode for episode in played if episode.length >= limit])
    warning = ""
    if cut_off:
        warning = (
            f"{cut_off} of {total} episodes did not end within {limit:,} env_steps, "
            "and count with their return so far. "
            "Give the environment a time limit, for example with environment.max_episode_steps."
        )
    return Evaluation(config.environment.id, not stochastic, tuple(scores), tuple(missing), warning)


def _step_limit(settings: EnvironmentConfig, checkpoints: Sequence[Checkpoint]) -> float:
    """Returns the number of env_steps after which an evaluation cuts off an episode.

    It is infinite if the environment is known to have a time limit. Otherwise it is a multiple of
    the longest training episode in ``checkpoints``, and at least ``CUT_OFF_STEPS``, because an
    episode that ends in training may be endless without exploration.
    """
    named = resolve(settings.id)
    registered = gymnasium.registry.get(named) if isinstance(named, str) else None
    has_registered_limit = registered and registered.max_episode_steps
    if settings.max_episode_steps or isinstance(named, AtariGame) or has_registered_limit:
        return math.inf
    lengths = [
        length
        for checkpoint in checkpoints
        for _, length, *_ in checkpoint.state.get("report", {}).get("episodes", ())
    ]
    return max(CUT_OFF_STEPS, CUT_OFF_FACTOR * int(max(lengths, default=0)))


def relative_distance(parameters: Parameters, mean: Parameters) -> float:
    """Returns ``||parameters - mean|| / ||mean||``, with all parameters as one vector.

    Running statistics are left out. The sums are computed in double precision.
    """
    names = [name for name in mean if not name.startswith(STATISTICS)]
    difference = sum(
        float(np.sum(np.square(parameters[name].astype(np.float64) - mean[name]))) for name in names
    )
    norm = sum(float(np.sum(np.square(mean[name].astype(np.float64)))) for name in names)
    return float(np.sqrt(difference / norm)) if norm > 0 else 0.0


def play(
    config: Config,
    parameters: Parameters,
    wrapper_states: Sequence[WrapperState] = (),
    *,
    episodes: int,
    limit: float = CUT_OFF_STEPS,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    on_episode: Callable[[int], None] = lambda count: None,
    spec: EnvironmentSpec | None = None,
    num_envs: int | None = None,
    instances: Sequence[Instance] = (),
) -> list[Episode]:
    """Plays exactly ``episodes`` episodes with the agent of ``parameters``, and returns them.

    Args:
        config: The run's settings.
        parameters: The network's parameters by name.
        wrapper_states: The states of the wrappers after training. Their running statistics stay
            frozen.
        episodes: Number of episodes to play.
        limit: An episode is cut off after this many env_steps.
        stochastic: Whether to sample from the policy instead of taking its most probable action.
        seed: Seed of the environments and of sampled actions.
        device: The PyTorch device for the network.
        on_episode: Called after every episode, with the number of episodes that have ended.
        spec: The description of the environment's spaces, if the caller has it already.
        num_envs: Number of environments that run at once, up to ``EVALUATION_MAX``. The default is
            ``environment.num_envs``.
        instances: A folder and a port index for each of ``EVALUATION_MAX`` simulators. The default
            is temporary ones.

    Raises:
        EnvironmentFailed: Simulators crash too often to be replaced, or one hangs and there are no
            workers.
    """
    settings = config.environment
    spec = spec or specification_here(settings)
    # Small networks gain nothing from a second thread, and would wait for it on a busy machine.
    if len(spec.observation_shape) <= 1:
        threads = 1
    else:
        threads = min(torch.get_num_threads(), available_cores())
    with torch_threads(threads):
        agent = load_agent(config, spec, parameters, torch.device(device))

    def play_all(alive: Callable[[], None]) -> list[Episode]:
        """Plays and returns all episodes. The environments call ``alive`` to show progress."""
        played: list[Episode] = []
        with (
            torch_threads(threads),
            temporary_instances(EVALUATION_MAX, evaluation=True) as temporary,
        ):
            # If environments were cut off, new ones play the episodes that are still missing.
            while remaining := episodes - len(played):
                count = min(remaining, num_envs or settings.num_envs, EVALUATION_MAX)
                used = (instances or temporary)[:count]
                environments, sampler = _environments_and_sampler(
                    settings, spec, used, (seed, len(played)), alive
                )
                with closing(environments):
                    steps = turns(
                        agent, environments, wrapper_states, sampler if stochastic else None
                    )
                    for episode in _equal_shares(steps, environments, remaining, limit):
                        played.append(episode)
                        on_episode(len(played))
        return played

    if settings.worker_count:
        return play_all(lambda: None)
    return call_unless_it_hangs(play_all, settings.timeout_s)


def _equal_shares(
    steps: Iterator[Turn], environments: Environments, episodes: int, limit: float
) -> Iterator[Episode]:
    """Plays by iterating ``steps``, and yields up to ``episodes`` finished episodes.

    Each environment contributes an equal share, so that short episodes don't count more often. An
    episode that reaches ``limit`` env_steps is yielded unfinished, and its environment contributes
    no more.
    """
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
    """Creates an evaluation's environments and its random generator for actions, from ``seed``.

    There is one environment for each of ``instances``, which give simulators their own folders and
    ports. The environments call ``alive`` to show that they don't hang. If several can't be created
    in this process, it tries a single one.
    """
    count = len(instances)
    seed_sequence = np.random.SeedSequence([_SEED_SALT, *seed])
    *words, sampler_seed = seed_sequence.generate_state(count + 1).tolist()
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
        # Some emulators allow only one instance per process.
        return _environments_and_sampler(settings, spec, instances[:1], seed, alive)
    return environments, torch.Generator().manual_seed(sampler_seed)


def _score(
    name: str, episodes: Sequence[Episode], distance: float, metric_filter: MetricFilter
) -> Score:
    """Summarises the ``episodes`` of the agent ``name`` as statistics of returns and metrics.

    ``distance`` is that of its parameters from the mean of all nodes. ``metric_filter`` selects the
    environment's metrics to keep.
    """
    returns = np.array([episode.return_ for episode in episodes])
    outcomes = tuple(
        {RETURN: episode.return_, "crashed": episode.crashed, **metric_filter(episode.metrics)}
        for episode in episodes
    )
    return Score(
        node=name,
        episodes=len(episodes),
        mean=float(returns.mean()),
        median=float(np.median(returns)),
        std=float(returns.std()),
        minimum=float(returns.min()),
        maximum=float(returns.max()),
        length=float(np.mean([episode.length for episode in episodes])),
        distance=distance,
        metrics=metric_means(metric_filter(episode.metrics) for episode in episodes),
        crashed_share=len([episode for episode in episodes if episode.crashed]) / len(episodes),
        outcomes=outcomes,
    )
