"""``zpala eval`` for one run: evaluates the average of the nodes' parameters, and on request the agent of every node.

It also measures how far the nodes' parameters are from that average. It reads run directories and
writes nothing. Episode k has the same seed for every agent and any number of environments, and the seeds differ from
those of training. Each environment plays a fixed share of them. Otherwise short episodes, which end first, would count
more often than long ones.
"""

import json
import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from rich import box
from rich.table import Table

from zpala.config.score_metrics import RETURN
from zpala.config.sections import Config
from zpala.environments.adapters.create import has_step_limit, is_vector, takes_num_envs
from zpala.environments.adapters.episode_metrics import MetricFilter, metric_means
from zpala.environments.adapters.instance_identity import (
    EVALUATION_MAX,
    Instance,
    numbered_instances,
    temporary_instances,
)
from zpala.environments.name_resolution import AtariGame, resolve
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.episodes import BY_ENVIRONMENT, Episode
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.preflight import is_shipped, time_limit_of
from zpala.environments.wrapping.wrapper_state import WrapperState
from zpala.errors import ConfigError, list_names
from zpala.results.atari_scores import game_name, human_normalized, protocol_of, recorded_environment
from zpala.results.controller_comparison import Comparison, compare
from zpala.results.rollouts import PolicyStep, compare_with_training, controller_turns, load_agent, playing_pool, turns
from zpala.rl.models.normalizer import STATISTICS
from zpala.runs.checkpoints import Checkpoint
from zpala.runs.code_trust import settings_for_comparing
from zpala.runs.manifest import Manifest
from zpala.runs.metrics_log import format_number, format_return
from zpala.runs.model_ranking import Outcome
from zpala.runs.trained_models import (
    Parameters,
    load_agents,
    manifest_of,
    mean_parameters,
    wrapper_states_of,
)
from zpala.system.cgroups import available_cores
from zpala.system.device_choice import try_device
from zpala.system.global_state import torch_threads
from zpala.system.tables_and_progress import METRICS_SHOWN, progress, render_table
from zpala.system.torch_env_vars import idle_threads_sleep
from zpala.system.user_code.file_importer import file_label

MEAN = "average"
CONTROLLER = "controller"
# Without a time limit, an episode is cut off after CUT_OFF_STEPS env_steps, or after
# CUT_OFF_FACTOR times the length of the longest recent training episode, whichever is more.
CUT_OFF_STEPS = 10_000
CUT_OFF_FACTOR = 10
# The training return is far higher if it leads by this many standard errors, and by this share of its size.
GAP_ERRORS = 3.0
GAP_SHARE = 0.1
GAP_EPISODES_MIN = 5  # Fewer training episodes don't show how much the returns vary.
Players = Literal["all", "agents", "controller"]
_SEED_SALT = 0x6576616C  # makes the seeds of evaluation differ from those of training


@dataclass(frozen=True, slots=True)
class Score:
    """The evaluation result of one agent. Returns are sums of raw rewards.

    Attributes:
        node: Name of the agent's node, or "average" for the mean parameters of all nodes, or
            "controller" for the user's hand-written controller.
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
        crashed_share: Share of the episodes that ended with a crash of the environment. They count
            with their return up to the crash.
        outcomes: One dictionary per episode, with "return", "crashed", "length" and the episode's metrics.
            It also has the "seed" of its reset, unless the environment is a vector environment.
            Episodes are in the order of their seeds, so that the outcomes of two scores pair up by index.
        human_normalized: For the 57 usual Atari games in their default mode, the mean return on a scale from random
            play (0) to a professional human tester (1), with the scores of Wang et al. 2016 (arXiv 1511.06581).
            Otherwise it is None.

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
    human_normalized: float | None = None


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The result of ``zpala.evaluate``: one score for each agent.

    Attributes:
        environment: The environment's id.
        greedy: Whether the agents took their best actions instead of sampling them.
        scores: The last score is that of the run's agent, which has the average of all nodes' parameters. With
            ``all_nodes``, one score per node comes before it. The score of the user's hand-written controller, if
            any, comes first.
        missing: Messages that explain why some nodes could not be evaluated.
        warning: The environments' warnings, the number of episodes that were cut off, and a note if the training
            return is far higher. It is "" if there are none.
        comparison: The paired comparison of the last score with the controller's score, or None without a controller.
        protocol: The conditions under which an Atari game was played, such as "sticky actions (0.25)", and
            those of training if they differ. It is "" for other environments.
        max_distance: The largest relative distance of a node's parameters from the mean of all nodes.
        nodes: The names of the nodes whose parameters are in the average. It is empty in a ``Report``.
        edited: The names of your files whose code has changed since training. Their current code has played.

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
    comparison: Comparison | None = None
    protocol: str = ""
    max_distance: float = 0.0
    nodes: tuple[str, ...] = ()
    edited: tuple[str, ...] = ()

    def json(self) -> str:
        """Returns all results as a JSON string, as ``zpala eval --json`` prints it."""
        document: dict[str, Any] = {
            "environment": self.environment,
            "protocol": self.protocol,
            "greedy": self.greedy,
            "max_distance": self.max_distance,
            "nodes": self.nodes,
            "edited": self.edited,
            "scores": [asdict(score) for score in self.scores],
            "missing": self.missing,
            "warning": self.warning,
            "comparison": self.comparison and asdict(self.comparison),
        }
        return json.dumps(document, indent=2)

    def __repr__(self) -> str:
        """Returns the table, so that a notebook shows it."""
        return self.table()

    def table(self) -> str:
        """Returns a text table with one row per agent, followed by any warnings."""
        title = f"{file_label(self.environment)}, {'greedy' if self.greedy else 'sampled'} actions"
        table = Table("agent", box=box.SIMPLE_HEAD, pad_edge=False, title=title, title_justify="left")
        metrics = list(dict.fromkeys(name for score in self.scores for name in score.metrics))
        rows = [_cells(score, metrics[:METRICS_SHOWN]) for score in self.scores]
        columns = list(rows[0])
        agents = [score.node for score in self.scores if score.node != CONTROLLER]
        if MEAN not in agents[1:]:
            columns.pop()  # Only the nodes of one run have a distance.
        for column in columns:
            table.add_column(column, justify="right")
        for score, row in zip(self.scores, rows, strict=True):
            table.add_row(score.node, *(row[column] for column in columns))
        lines = [render_table(table)]
        if agents == [MEAN]:
            lines.append(
                f"the average of {list_names(self.nodes)} has played; their largest distance from it is "
                f"{self.max_distance:.2e}. --all-nodes also plays each node"
            )
        if self.protocol:
            lines.append(f"Atari protocol: {self.protocol}")
        if hidden_metrics := metrics[METRICS_SHOWN:]:
            lines.append(f"--json also shows {', '.join(hidden_metrics)}")
        if self.comparison is not None:
            lines.append(self.comparison.describe("the average" if self.scores[-1].node == MEAN else "the agent"))
        if self.edited:
            lines.append(f"warning: {describe_edits(self.edited)}")
        if self.warning:
            lines.append(f"warning: {self.warning}")
        lines.extend(f"missing: {reason}" for reason in self.missing)
        return "\n".join(lines)


def describe_edits(names: Sequence[str]) -> str:
    return f"played with the edited {' and '.join(names)}, not with the code of training"


def _cells(score: Score, metrics: Sequence[str]) -> dict[str, str]:
    """Returns an agent's row of the table, by the headings of the columns."""
    human = {} if score.human_normalized is None else {"human-normalised": f"{score.human_normalized:.1%}"}
    return {
        "episodes": str(score.episodes),
        "evaluation return": format_return(score.mean, score.crashed_share),
        "median": format_return(score.median),
        "std": format_return(score.std),
        "min": format_return(score.minimum),
        "max": format_return(score.maximum),
        "length": f"{score.length:.1f}",
        **human,
        **{name: format_number(score.metrics, name, ".4g") for name in metrics},
        "distance from average": "-" if score.node == CONTROLLER else f"{score.distance:.2e}",
    }


@dataclass(slots=True)
class PlayedEpisodes:
    """The episodes that one agent has played so far in an evaluation."""

    episodes: list[Episode] = field(default_factory=list)  # including episodes that were cut off
    cut_off: int = 0
    warnings: set[str] = field(default_factory=set)  # warnings from the environment instances
    env_steps: int = 0  # the env_steps of ``episodes``, and of the running episodes that will count
    edited: Sequence[str] = ()  # see ``Evaluation``
    limit: float = math.inf  # the env_steps after which an episode is cut off


def _ignore(played: PlayedEpisodes) -> None:
    """The no-op default of ``EvaluationOptions.watch``. A lambda couldn't be pickled for a child process."""


@dataclass(frozen=True, slots=True)
class EvaluationOptions:
    """The options of an evaluation that all its agents share, such as the number of episodes and the seed."""

    episodes: int
    stochastic: bool | None = None  # With None, the agents play as their run has stored.
    seed: int = 0  # for the environments and for sampled actions
    device: str = "cpu"
    num_envs: int | None = None  # The default is the number in training, limited by the available cores.
    instances: Sequence[Instance] = ()  # The default is temporary instances.
    has_worked: bool = False  # If the environment is known to work, its failures count as transient and are retried.
    watch: Callable[[PlayedEpisodes], None] = _ignore  # called in every step and every wait
    all_nodes: bool = False  # whether the agent of each node plays, too
    quiet: bool = False  # whether to hide the progress bar


class EvaluatedAgent(NamedTuple):
    name: str
    parameters: Parameters
    wrapper_states: Sequence[WrapperState] = ()
    is_controller: bool = False  # The hand-written controller then plays instead of the policy.


def evaluate_runs(
    runs: Sequence[Path],
    options: EvaluationOptions,
    *,
    node: str | None = None,
    checkpoint: str | None = None,
    players: Players = "all",
    overrides: Mapping[str, object] = MappingProxyType({}),
    trust: bool = False,
) -> Evaluation:
    """Evaluates the average of the parameters of a run's nodes, or only the model of ``node``.

    ``runs`` has the directories of one run, from one or more of its machines. The user's hand-written controller, if
    any, plays the same episodes, unless ``players`` leaves it out.
    """
    _check_device(options.device)
    max_distance = 0.0
    checkpoints, missing = load_agents(runs, node, checkpoint)
    agents = [EvaluatedAgent(saved.node, saved.model, saved.wrapper_states) for saved in checkpoints]
    if len(agents) > 1:
        average = EvaluatedAgent(MEAN, mean_parameters(checkpoints), wrapper_states_of(checkpoints))
        max_distance = max(relative_distance(agent.parameters, average.parameters) for agent in agents)
        # The average of nodes that have never averaged their models says nothing about any of them.
        are_alike = manifest_of(*checkpoints).settings.get("gossip.enabled", True)
        agents = [average] if are_alike and not options.all_nodes else [*agents, average]
    manifest = manifest_of(*checkpoints)
    if options.stochastic is None:
        options = replace(options, stochastic=manifest.samples_actions)
    config, baseline = settings_for_comparing(manifest, runs[0], overrides, trust=trust)
    has_controller = baseline is not None and players != "agents"
    if has_controller:
        agents = [agents[-1]._replace(name=CONTROLLER, is_controller=True), *(agents if players == "all" else ())]
    scores: list[Score] = []
    metric_filter = MetricFilter()
    total = options.episodes * len(agents)
    limit = cut_off_steps(checkpoints)
    env_steps = 0
    cut_off = 0
    edited: list[str] = []
    warnings: set[str] = set()
    bar = nullcontext(lambda text: None) if options.quiet else progress(f"evaluating {config.environment.label}")
    with bar as advance:

        def show_progress(played: PlayedEpisodes) -> None:
            # Any episode may last far longer than the earlier ones, so a percentage would be a guess.
            ended = len(scores) * options.episodes + len(played.episodes)
            text = f"{ended} of {total} episodes, {env_steps + played.env_steps:,} env_steps"
            if played.limit < math.inf:
                text += f", an episode is cut off after {played.limit:,}"
            advance(text)
            options.watch(played)

        for agent in agents:
            has_worked = options.has_worked or bool(scores)
            watched = replace(options, has_worked=has_worked, watch=show_progress)
            settings = baseline if baseline and agent.is_controller else config
            played = play(settings, agent, watched, limit, manifest if agent is agents[-1] else None)
            distance = relative_distance(agent.parameters, agents[-1].parameters)
            scores.append(_score(agent.name, played.episodes, distance, metric_filter))
            env_steps += played.env_steps
            cut_off += played.cut_off
            edited += played.edited
            warnings |= played.warnings
    trained = scores[1:] if has_controller else scores
    comparison = None
    if has_controller and trained:
        comparison = compare([trained[-1].outcomes], scores[0].outcomes)
        if options.stochastic:  # ``zpala plot --episode`` repeats only greedy episodes.
            comparison = replace(comparison, worst_seed=None)
    if trained and not (options.stochastic or edited) and _has_arguments_of_training(checkpoints, overrides):
        warnings.update(_describe_gap(checkpoints, trained[-1]))
    game = game_name(config.environment)
    scores = [replace(score, human_normalized=human_normalized(game, score.mean)) for score in scores]
    if cut_off:
        warnings.add(
            f"{cut_off} of {total} episodes did not end within {limit:,} env_steps, "
            "and count with their return so far. "
            "Give the environment a time limit, for example with environment.max_episode_steps."
        )
    warning = " ".join(sorted(warnings))
    greedy = not options.stochastic
    protocol = _describe_protocol(config.environment, manifest)
    nodes = tuple(saved.node for saved in checkpoints)
    return Evaluation(
        config.environment.id,
        greedy,
        tuple(scores),
        tuple(missing),
        warning,
        comparison,
        protocol,
        max_distance,
        nodes,
        tuple(edited),
    )


def _has_arguments_of_training(checkpoints: Sequence[Checkpoint], overrides: Mapping[str, object]) -> bool:
    """Returns whether neither ``overrides`` nor a callback during training have changed the environment's arguments."""
    has_curriculum = any(saved.state.get("run", {}).get("decision", [0])[0] for saved in checkpoints)
    return not (has_curriculum or any(name.startswith("environment.args.") for name in overrides))


def _describe_gap(checkpoints: Sequence[Checkpoint], score: Score) -> list[str]:
    """Returns a warning if the last training episodes have a far higher return than the greedy ones of ``score``."""
    training = np.array([episode[0] for saved in checkpoints for episode in _training_episodes(saved)], float)
    greedy = np.array([outcome[RETURN] for outcome in score.outcomes], float)
    if len(training) < GAP_EPISODES_MIN:
        return []
    error = max(training.std(), greedy.std()) * math.sqrt(1 / len(training) + 1 / len(greedy))
    if training.mean() - greedy.mean() > max(GAP_ERRORS * error, GAP_SHARE * abs(training.mean())):
        return [
            f"The return is {format_return(greedy.mean())} with the best actions, but was "
            f"{format_return(training.mean())} in training, which samples its actions. To see whether sampling "
            "explains that, use zpala eval --stochastic, or --set run.eval_stochastic=true during training."
        ]
    return []


def _describe_protocol(settings: EnvironmentConfig, manifest: Manifest) -> str:
    played = protocol_of(settings)
    trained = protocol_of(recorded_environment(manifest))
    if played and trained and played != trained:
        return f"{played}; trained with {trained}"
    return played


def _check_device(name: str) -> None:
    try:
        device = torch.device(name)
    except RuntimeError:
        raise ConfigError(f"--device {name}: no such device. Use cpu, cuda or cuda:1.") from None
    if problem := try_device(device):
        raise ConfigError(f"--device {name} can't be used: {problem}. Use --device cpu.")


def cut_off_steps(checkpoints: Sequence[Checkpoint]) -> int:
    """Returns the step limit for evaluation episodes without a time limit, which a greedy policy may never end."""
    return max(CUT_OFF_STEPS, CUT_OFF_FACTOR * max(map(_longest_episode, checkpoints)))


def _training_episodes(checkpoint: Checkpoint) -> Sequence[Sequence[Any]]:
    """Returns the last training episodes, each of which begins with its return and its length."""
    return list(checkpoint.state.get("report", {}).get("episodes", ()))


def _longest_episode(checkpoint: Checkpoint) -> int:
    return max((int(length) for _, length, *_ in _training_episodes(checkpoint)), default=0)


def relative_distance(parameters: Parameters, mean: Parameters) -> float:
    """Returns ``||parameters - mean|| / ||mean||``, without the observation normaliser's running statistics."""
    names = [name for name in mean if not name.startswith(STATISTICS)]
    difference = sum(float(np.sum(np.square(parameters[name].astype(np.float64) - mean[name]))) for name in names)
    norm = sum(float(np.sum(np.square(mean[name].astype(np.float64)))) for name in names)
    return float(np.sqrt(difference / norm)) if norm > 0 else 0.0


def play(
    config: Config,
    agent: EvaluatedAgent,
    options: EvaluationOptions,
    limit: float = CUT_OFF_STEPS,
    manifest: Manifest | None = None,
) -> PlayedEpisodes:
    """Plays exactly ``options.episodes`` episodes, and warns if spaces or code differ from training's ``manifest``.

    If the environment has no time limit, an episode is cut off after ``limit`` env_steps.
    """
    settings = config.environment
    if is_shipped(settings):  # The user's single environment may take other arguments than its vector environment.
        settings = settings.with_seeded_episodes()
    played = PlayedEpisodes()
    seeds = episode_seeds(options.seed, options.episodes)
    cores = available_cores()
    threads = min(torch.get_num_threads(), cores)
    pool_options = PoolOptions(
        threads=threads,
        states=agent.wrapper_states,
        reseeds=True,
        has_worked=lambda: options.has_worked or bool(played.episodes),
        check=lambda: options.watch(played),
    )
    fitting = settings.num_envs if is_vector(settings) else settings.fitting(cores)
    with temporary_instances(EVALUATION_MAX, evaluation=True) as temporary:
        instances = options.instances or temporary
        # After crashes and cut-off episodes, new environment instances play the remaining episodes.
        while missing := options.episodes - len(played.episodes):
            count = options.num_envs or fitting
            if not takes_num_envs(settings.id):  # The user's vector factory may support only one size.
                count = min(count, missing, len(instances))
            first = instances[0]
            used = numbered_instances(first.index, count, first.directory.parent, evaluation=True)
            waiting = [seed for seed, episode in _by_seed(played.episodes, seeds).items() if episode is None]
            # Only the first reset of a vector environment takes seeds, so each of its environments plays one episode.
            wanted = min(missing, count) if is_vector(settings) else missing
            first_seeds = [*waiting, *range(seeds.stop, seeds.stop + count)][:count]
            seed_after = partial(_seed_after, dict(zip(waiting, waiting[count:], strict=False)), len(seeds) + count)
            # The environments' global generators have the same seed, and must give other numbers.
            sampler = torch.Generator().manual_seed(waiting[0] + 2**30) if options.stochastic else None
            with playing_pool(settings, used, first_seeds, replace(pool_options, seed_after=seed_after)) as pool:
                spec = pool.format.spec
                if manifest is not None and not played.episodes:
                    played.edited = compare_with_training(config, spec, manifest)
                if has_declared_end(settings, pool):
                    limit = math.inf
                played.limit = limit
                # Small networks gain nothing from a second thread, and would wait for it.
                uses_threads = len(spec.observation_shape) > 1 and idle_threads_sleep()
                with torch_threads(threads if uses_threads else 1):
                    if agent.is_controller:
                        steps = controller_turns(pool)
                    else:
                        algorithm = load_agent(config, spec, agent.parameters, torch.device(options.device))
                        steps = turns(algorithm, pool, sampler)
                    _play_equal_shares(steps, pool, wanted, limit, played)
                played.warnings |= pool.warnings
    played.episodes = list(filter(None, _by_seed(played.episodes, seeds).values()))
    return played


def episode_seeds(seed: int, episodes: int) -> range:
    """Returns the seeds of an evaluation's episodes.

    They are consecutive, because a vector environment adds each environment's index to the seed of its reset.
    """
    first = int(np.random.SeedSequence([_SEED_SALT, seed]).generate_state(1)[0]) % 2**30
    return range(first, first + episodes)


def _seed_after(successors: Mapping[int, int], distance: int, seed: int) -> int:
    """Returns an environment's next seed. After its share, that is a spare one, at ``distance`` from ``seed``."""
    return successors.get(seed, seed + distance)


def _by_seed(episodes: Sequence[Episode], seeds: range) -> dict[int, Episode | None]:
    """Maps each of ``seeds`` to its episode, or to None if that has yet to be played.

    Episodes with another seed or none fill the gaps in their order. They come from a vector environment, or stand in
    for those of an instance that has failed to start.
    """
    known = {episode.seed: episode for episode in episodes if episode.seed is not None and episode.seed in seeds}
    others = (episode for episode in episodes if episode is not known.get(episode.seed or 0))
    return {seed: known.get(seed) or next(others, None) for seed in seeds}


def _play_equal_shares(
    steps: Iterator[PolicyStep], pool: EnvironmentPool, episodes: int, limit: float, played: PlayedEpisodes
) -> None:
    """Iterates ``steps``, and adds up to ``episodes`` episodes to ``played``, ordered by environment.

    Each environment contributes an equal share, so that short episodes don't count more often. An
    episode that reaches ``limit`` env_steps is added unfinished, and ends its environment's share. So does a crash,
    because the pool gives the replacement other seeds.
    """
    count = min(pool.num_envs, episodes)
    shares = np.zeros(pool.num_envs, np.int64)
    shares[:count] = [len(range(index, episodes, count)) for index in range(count)]
    earlier = len(played.episodes)
    ended_steps = sum(episode.length for episode in played.episodes)
    for turn in steps:
        down = pool.down()
        # A batched simulator may have thousands of further environments, whose episodes don't count.
        for episode in turn.ended[: bisect_left(turn.ended, count, key=BY_ENVIRONMENT)]:
            if shares[episode.environment]:
                shares[episode.environment] = 0 if episode.crashed else shares[episode.environment] - 1
                played.episodes.append(episode)
                ended_steps += episode.length
            # An environment that has finished its share takes over an episode from one that is down. The episode hasn't
            # begun yet, so its length can't bias the sample.
            debtor = next((index for index in down if shares[index]), None)
            is_free = shares[episode.environment] == 0 and episode.environment not in down
            if debtor is not None and is_free:
                shares[debtor] -= 1
                shares[episode.environment] += 1
        endless = (pool.lengths[:count] >= limit).nonzero()[0]
        for episode in map(pool.running, endless[shares[endless] > 0].tolist()):
            shares[episode.environment] = 0
            played.episodes.append(episode)
            played.cut_off += 1
            ended_steps += episode.length
        played.env_steps = ended_steps + int(pool.lengths[shares > 0].sum())
        if not shares.any() or (len(endless) and len(endless) + len(down) >= count):
            break
    played.episodes[earlier:] = sorted(played.episodes[earlier:], key=lambda episode: episode.environment)


def has_declared_end(settings: EnvironmentConfig, pool: EnvironmentPool) -> bool:
    """Returns whether episodes have a time limit: from the settings, Gymnasium's registry, a wrapper or Atari."""
    if has_step_limit(settings) or isinstance(resolve(settings.id), AtariGame):
        return True
    return 0 not in pool.down() and bool(pool.inspect(time_limit_of))


def _score(name: str, episodes: Sequence[Episode], distance: float, metric_filter: MetricFilter) -> Score:
    returns = np.array([episode.return_ for episode in episodes])
    outcomes = tuple(
        {
            RETURN: episode.return_,
            "crashed": episode.crashed,
            "length": episode.length,
            **({} if episode.seed is None else {"seed": episode.seed}),
            **metric_filter(episode.metrics),
        }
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
