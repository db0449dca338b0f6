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
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import gymnasium
import numpy as np
import torch
from gymnasium.wrappers import TimeLimit
from numpy.typing import ArrayLike
from rich import box
from rich.table import Table

from zpala.config.measures import RETURN
from zpala.config.sections import Config
from zpala.errors import ConfigError
from zpala.results.agent import (
    Turn,
    compare_with_training,
    constant_turns,
    load_agent,
    playing_pool,
    turns,
)
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.metrics_log import format_return
from zpala.runs.ranking import Outcome
from zpala.runs.record import Record
from zpala.runs.trained_models import (
    Parameters,
    are_separate_runs,
    load_agents,
    load_seeds,
    mean_parameters,
    record_of,
    wrapper_states_of,
)
from zpala.runs.trust import settings_for_playing
from zpala.simulators.create import is_vector, takes_num_envs
from zpala.simulators.episode_metrics import MetricFilter, metric_means
from zpala.simulators.episodes import Episode
from zpala.simulators.instances import (
    EVALUATION_MAX,
    Instance,
    numbered_instances,
    temporary_instances,
)
from zpala.simulators.layers import wrapped_by
from zpala.simulators.names import AtariGame, resolve
from zpala.simulators.pool import Options, Pool
from zpala.simulators.settings import EnvironmentConfig
from zpala.simulators.simulator import Simulator
from zpala.simulators.wrapper_state import WrapperState
from zpala.system.cgroups import available_cores
from zpala.system.global_state import torch_threads
from zpala.system.tables_and_progress import METRICS_SHOWN, progress, render_table
from zpala.system.user_code.files import file_label

MEAN = "average"
BASELINE = "baseline"
# Without a time limit, an episode is cut off after CUT_OFF_STEPS env_steps, or after
# CUT_OFF_FACTOR times the length of the longest recent training episode, whichever is more.
CUT_OFF_STEPS = 10_000
CUT_OFF_FACTOR = 10
_SEED_SALT = 0x6576616C  # makes the seeds of evaluation differ from those of training


@dataclass(frozen=True, slots=True)
class Score:
    """The evaluation result of one agent. Returns are sums of raw rewards.

    Attributes:
        node: Name of the agent's node, or "average" for the mean parameters of all nodes, or
            "baseline" for a constant action.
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
            last one. The baseline's score comes first.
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
        if self.scores[-1].node != MEAN:
            column_count -= 1  # Only the nodes of one run have a distance.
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
                "-" if score.node == BASELINE else f"{score.distance:.2e}",
            )
            table.add_row(*cells[:column_count])
        lines = [render_table(table)]
        if hidden_metrics := metrics[METRICS_SHOWN:]:
            lines.append(f"--json also shows {', '.join(hidden_metrics)}")
        if self.warning:
            lines.append(f"warning: {self.warning}")
        lines.extend(f"missing: {reason}" for reason in self.missing)
        return "\n".join(lines)


@dataclass(slots=True)
class Played:
    """The episodes of one agent so far.

    Attributes:
        episodes: The episodes that count, including those that were cut off.
        cut_off: The number of episodes that were cut off.
        env_steps: The steps of these episodes, and of the running ones that will count.
    """

    episodes: list[Episode] = field(default_factory=list)
    cut_off: int = 0
    env_steps: int = 0


class _Agent(NamedTuple):
    name: str
    parameters: Parameters
    wrapper_states: Sequence[WrapperState]
    action: ArrayLike | None = None  # It replaces the policy.


def evaluate_runs(
    runs: Sequence[Path],
    *,
    episodes: int,
    node: str | None = None,
    checkpoint: str | None = None,
    constant_action: ArrayLike | None = None,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    num_envs: int | None = None,
    instances: Sequence[Instance] = (),
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
    has_worked: bool = False,
    watch: Callable[[Played], None] = lambda played: None,
) -> Evaluation:
    """Plays episodes with the agent of every node that has a checkpoint, and with their average.

    With the runs of several seeds, only the average of each run plays, and the last score has the
    statistics over the seeds.

    Args:
        runs: Run directories, one per machine or seed, or the folder of one node or checkpoint.
        episodes: Number of episodes for each agent.
        node: The only node to evaluate, named as in hosts.txt or as its directory. The distance is
            0 then.
        checkpoint: "best" or the name of a checkpoint. The default is the newest.
        constant_action: An action of the environment, or one number for all its components. It
            plays the same episodes as a baseline.
        stochastic: Whether to sample from the policy instead of taking its most probable action.
        seed: Seed of the environments and of sampled actions.
        device: The PyTorch device for the network.
        num_envs: Number of environments that run at once, see ``play``.
        instances: A folder and a port index for each simulator. The default is temporary ones.
        overrides: Values that replace the run's settings, by dotted name.
        trust: Whether the code that the run names may be executed, even if this user has not
            trained it here.
        has_worked: Whether the simulator is known to work, so that an outage is waited out.
        watch: Is called in every step, and regularly in every wait for a simulator.

    Raises:
        RunDirectoryError: No node has a readable checkpoint, or the nodes' networks differ.
        ConfigError: There is no such node, device or action.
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
    agents: list[_Agent]
    are_seeds = are_separate_runs(runs)
    if are_seeds:
        by_seed, missing = load_seeds(runs, node, checkpoint)
        checkpoints = [saved for group in by_seed.values() for saved in group]
        agents = [_average(f"seed {number}", group) for number, group in by_seed.items()]
    else:
        checkpoints, missing = load_agents(runs, node, checkpoint)
        agents = [_Agent(saved.node, saved.model, saved.wrapper_states) for saved in checkpoints]
        if len(agents) > 1:
            agents.append(_average(MEAN, checkpoints))
    if constant_action is not None:
        agents.insert(0, agents[-1]._replace(name=BASELINE, action=constant_action))
    record = record_of(*checkpoints)
    config = settings_for_playing(record, runs[0], overrides, trust=trust)
    scores: list[Score] = []
    metric_filter = MetricFilter()
    total = episodes * len(agents)
    lengths = [
        int(length)
        for saved in checkpoints
        for _, length, *_ in saved.state.get("report", {}).get("episodes", ())
    ]
    # An episode that ends in training may be endless without exploration.
    limit = max(CUT_OFF_STEPS, CUT_OFF_FACTOR * max(lengths, default=0))
    expected_length = max(lengths, default=0) or config.environment.max_episode_steps or limit
    cut_off = 0
    with progress(f"evaluating {config.environment.label}") as advance:

        def show_progress(played: Played) -> None:
            estimate = min(played.env_steps / expected_length, episodes - 0.1)
            advance((len(scores) * episodes + max(len(played.episodes), estimate)) / total)
            watch(played)

        for name, parameters, wrapper_states, action in agents:
            played = play(
                config,
                parameters,
                wrapper_states,
                episodes=episodes,
                limit=limit,
                constant_action=action,
                stochastic=stochastic,
                seed=seed,
                device=device,
                num_envs=num_envs,
                instances=instances,
                record=None if scores else record,
                has_worked=has_worked or bool(scores),
                watch=show_progress,
            )
            distance = 0.0 if are_seeds else relative_distance(parameters, agents[-1].parameters)
            scores.append(_score(name, played.episodes, distance, metric_filter))
            cut_off += played.cut_off
    trained = scores if constant_action is None else scores[1:]
    if are_seeds and len(trained) > 1:
        scores.append(_score_of_seeds(trained))
    warning = ""
    if cut_off:
        warning = (
            f"{cut_off} of {total} episodes did not end within {limit:,} env_steps, "
            "and count with their return so far. "
            "Give the environment a time limit, for example with environment.max_episode_steps."
        )
    return Evaluation(config.environment.id, not stochastic, tuple(scores), tuple(missing), warning)


def _average(name: str, checkpoints: Sequence[Checkpoint]) -> _Agent:
    return _Agent(name, mean_parameters(checkpoints), wrapper_states_of(checkpoints))


def _score_of_seeds(scores: Sequence[Score]) -> Score:
    """Returns the statistics over the seeds' mean returns. Only the seeds are independent."""
    means = np.array([score.mean for score in scores])
    return Score(
        node=f"{len(scores)} seeds",
        episodes=sum(score.episodes for score in scores),
        mean=float(means.mean()),
        median=float(np.median(means)),
        std=float(means.std(ddof=1)),
        minimum=float(means.min()),
        maximum=float(means.max()),
        length=float(np.mean([score.length for score in scores])),
        distance=0.0,
        metrics=metric_means(score.metrics for score in scores),
        crashed_share=float(np.mean([score.crashed_share for score in scores])),
        outcomes=(),
    )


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
    constant_action: ArrayLike | None = None,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    num_envs: int | None = None,
    instances: Sequence[Instance] = (),
    record: Record | None = None,
    has_worked: bool = False,
    watch: Callable[[Played], None] = lambda played: None,
) -> Played:
    """Plays exactly ``episodes`` episodes with one agent. See ``evaluate_runs`` for most arguments.

    Args:
        wrapper_states: The states of the wrappers after training.
        limit: An episode without a declared end is cut off after this many env_steps.
        num_envs: Number of environments that run at once. The default is ``environment.num_envs``.
        record: The record of training, with which the environment is compared.

    Raises:
        ConfigError: The environment can't be created, or doesn't fit ``record``.
        EnvironmentFailed: The pool gives its simulators up.
    """
    settings = config.environment
    played = Played()
    cores = available_cores()
    options = Options(
        threads=min(torch.get_num_threads(), cores),
        states=wrapper_states,
        has_worked=lambda: has_worked or bool(played.episodes),
        check=lambda: watch(played),
    )
    with temporary_instances(EVALUATION_MAX, evaluation=True) as temporary:
        instances = instances or temporary
        # If episodes were cut off, new simulators play those that are still missing.
        while missing := episodes - len(played.episodes):
            count = num_envs or (
                settings.num_envs if is_vector(settings) else settings.fitting(cores)
            )
            if not takes_num_envs(settings.id):  # The user's vector factory may have only one size.
                count = min(count, missing, len(instances))
            first = instances[0]
            used = numbered_instances(first.index, count, first.directory.parent, evaluation=True)
            sequence = np.random.SeedSequence([_SEED_SALT, seed, len(played.episodes)])
            *words, sampler_seed = sequence.generate_state(count + 1).tolist()
            sampler = torch.Generator().manual_seed(sampler_seed) if stochastic else None
            seeds = [word & 0x7FFFFFFF for word in words]
            with playing_pool(settings, used, seeds, options) as pool:
                spec = pool.format.spec
                if record is not None and not played.episodes:
                    compare_with_training(config, spec, record)
                if _has_declared_end(settings, pool):
                    limit = math.inf
                # Small networks gain nothing from a second thread, and would wait for it.
                with torch_threads(options.threads if len(spec.observation_shape) > 1 else 1):
                    if constant_action is None:
                        agent = load_agent(config, spec, parameters, torch.device(device))
                        steps = turns(agent, pool, sampler)
                    else:
                        steps = constant_turns(constant_action, pool)
                    _play_equal_shares(steps, pool, missing, limit, played)
    return played


def _play_equal_shares(
    steps: Iterator[Turn], pool: Pool, episodes: int, limit: float, played: Played
) -> None:
    """Iterates ``steps``, and adds up to ``episodes`` episodes to ``played``.

    Each environment contributes an equal share, so that short episodes don't count more often. An
    episode that reaches ``limit`` env_steps is added unfinished, and ends its environment's share.
    """
    count = min(pool.num_envs, episodes)
    shares = {index: len(range(index, episodes, count)) for index in range(count)}
    ended_steps = sum(episode.length for episode in played.episodes)
    for turn in steps:
        down = pool.down()
        for episode in turn.ended:
            if shares.get(episode.environment):
                shares[episode.environment] -= 1
                played.episodes.append(episode)
                ended_steps += episode.length
            # An episode is handed over before it begins, so its length can't bias the choice.
            debtor = next((index for index in down if shares.get(index)), None)
            is_free = shares.get(episode.environment) == 0 and episode.environment not in down
            if debtor is not None and is_free:
                shares[debtor] -= 1
                shares[episode.environment] += 1
        running = [pool.running(index) for index in shares]
        endless = [episode for episode in running if episode.length >= limit]
        for episode in endless:
            if shares[episode.environment]:
                shares[episode.environment] = 0
                played.episodes.append(episode)
                played.cut_off += 1
                ended_steps += episode.length
        counting = [episode.length for episode in running if shares[episode.environment]]
        played.env_steps = ended_steps + sum(counting)
        if not counting or (endless and len(endless) + len(down) >= count):
            return


def _has_declared_end(settings: EnvironmentConfig, pool: Pool) -> bool:
    """Returns whether the settings, the registry or a wrapper limit the length of an episode."""
    named = resolve(settings.id)
    if settings.max_episode_steps or isinstance(named, AtariGame):
        return True
    if isinstance(named, str) and gymnasium.registry[named].max_episode_steps:
        return True
    return 0 not in pool.down() and bool(pool.inspect(_has_time_limit))


def _has_time_limit(simulator: Simulator) -> bool:
    env = simulator.env
    while env is not None and not isinstance(env, TimeLimit):
        env = wrapped_by(env)
    return env is not None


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
