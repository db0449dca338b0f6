"""``zpala eval``: evaluates the final agent of every node and their average, and measures the distance between the nodes.

Reads run directories, writes nothing. All agents get the same episodes, with other seeds than in training. Each environment runs a fixed
number of episodes, so that short ones, which end first, don't count more often than long ones.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from rich import box
from rich.table import Table

from zpala.checkpoints import BEST, Checkpoint, best_checkpoint, checkpoint_paths, is_checkpoint, load_checkpoint, named_folder
from zpala.config import Config, ConfigError, load_config
from zpala.config_source import toml_source
from zpala.control_groups import available_cores
from zpala.gossip.hosts import HostsError
from zpala.metrics_log import format_return
from zpala.node.build import network_lock, specification
from zpala.node.errors import UsageError
from zpala.node.initial import Weights
from zpala.rl.algorithms.algorithm import Algorithm
from zpala.rl.algorithms.optimizers import OptimizerSettings, build_optimizer
from zpala.rl.algorithms.registry import AlgorithmError, build_algorithm, find_algorithm
from zpala.rl.environments.environment import EnvironmentSpec, Episode, make_environments
from zpala.rl.environments.episode_metrics import MetricFilter, metric_means
from zpala.rl.environments.learned import Learned
from zpala.rl.networks.flat import FlatParameters
from zpala.rl.networks.network import build_network
from zpala.rl.networks.normalizer import STATISTICS
from zpala.rl.rollout import Rollout
from zpala.run_directory import RunDirectoryError, directory_name, node_directories
from zpala.settings import EnvironmentConfig, RunConfig
from zpala.tools.caller import torch_threads
from zpala.tools.output import METRICS_SHOWN, progress, text_of
from zpala.tools.peers import read_hosts
from zpala.user_files import file_label

MEAN = "average"
ENVIRONMENTS_MAX = 16  # parallel episodes, without workers
LATE_S = 600.0  # running nodes write their checkpoints at most this much later than planned
STEPS_MAX = 1_000_000  # env_steps of one environment, for episodes that never end
_PURPOSE = 0x6576616C  # makes the seeds of evaluation differ from those of training

Parameters = Mapping[str, NDArray[np.float32]]


@dataclass(frozen=True, slots=True)
class Score:
    """One agent's episodes. Returns are raw; ``distance`` = ||x - mean|| / ||mean||, 0 for the average itself; ``metrics``: means of the
    environment's own, such as env/is_success."""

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


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The scores of all agents, the average (if any) last. ``missing``: why nodes could not be evaluated, a sentence each."""

    environment: str
    greedy: bool
    scores: tuple[Score, ...]
    missing: tuple[str, ...] = ()

    @property
    def max_distance(self) -> float:
        """The largest relative distance of a node from the mean."""
        return max(score.distance for score in self.scores)

    def json(self) -> str:
        """All numbers as one JSON document."""
        document: dict[str, Any] = {"environment": self.environment, "greedy": self.greedy, "max_distance": self.max_distance}
        return json.dumps({**document, "scores": [asdict(score) for score in self.scores], "missing": self.missing}, indent=2)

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
        table = Table(*columns[:used], box=box.SIMPLE_HEAD, pad_edge=False, title=title, title_justify="left")
        for column in table.columns[1:]:
            column.justify = "right"
        for score in self.scores:
            values = (score.mean, score.median, score.std, score.minimum, score.maximum, score.length)
            own = (f"{score.metrics[name]:.4g}" if name in score.metrics else "-" for name in metrics[:METRICS_SHOWN])
            cells = (score.node, str(score.episodes), *(format_return(value) for value in values), *own, f"{score.distance:.2e}")
            table.add_row(*cells[:used])
        further = [f"--json also shows {', '.join(metrics[METRICS_SHOWN:])}"] if metrics[METRICS_SHOWN:] else []
        return "\n".join([text_of(table), *further, *(f"missing: {reason}" for reason in self.missing)])


def evaluate_runs(
    runs: Sequence[Path],
    *,
    episodes: int,
    node: str | None = None,
    checkpoint: str | None = None,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    overrides: Mapping[str, object] = MappingProxyType({}),
) -> Evaluation:
    """Plays ``episodes`` episodes with every node of ``runs`` that has a checkpoint, and with their mean parameters.

    Args:
        runs, checkpoint: see ``agents``.
        node: only this node's agent, named as in hosts.txt or as its directory; distances are 0 then.
        stochastic: sample from the policy instead of taking its most probable action.
        overrides: settings that differ from the run's: dotted name -> value.

    Raises:
        RunDirectoryError: no node has a checkpoint that can be read, or their networks differ.
        ConfigError: there is no such node or device.
    """
    try:
        wanted_device = torch.device(device)
    except RuntimeError:
        raise ConfigError(f"--device {device}: no such device. Use cpu, cuda or cuda:1.") from None
    if wanted_device.type == "cuda" and (wanted_device.index or 0) >= torch.cuda.device_count():
        raise ConfigError(f"--device {device}: this machine shows {torch.cuda.device_count()} CUDA device(s). Use --device cpu.")
    checkpoints, missing = load_checkpoints(agents(runs, node, checkpoint))
    config = settings_of(checkpoints[0], overrides)
    mean = mean_parameters(checkpoints)
    players: list[tuple[str, Parameters, Sequence[Learned]]] = [(each.node, each.model, each.learned) for each in checkpoints]
    if len(players) > 1:
        players.append((MEAN, mean, learned_of(checkpoints)))
    scores = []
    finite = MetricFilter()
    total = episodes * len(players)
    with progress(f"evaluating {config.environment.label}") as advance:
        for index, (name, parameters, learned) in enumerate(players):

            def played(count: int, before: int = index * episodes) -> None:
                advance((before + count) / total)

            games = play(config, parameters, learned, episodes=episodes, stochastic=stochastic, seed=seed, device=device, played=played)
            scores.append(_score(name, games, relative_distance(parameters, mean), finite))
    return Evaluation(config.environment.id, not stochastic, tuple(scores), tuple(missing))


def agents(runs: Sequence[Path], node: str | None = None, checkpoint: str | None = None) -> list[Path]:
    """The folders of the agents in ``runs``, for ``load_checkpoints``.

    Args:
        runs: run directories, one per machine if the run had several; or the folder of one node or checkpoint.
        node: only this one, named as in hosts.txt or as its directory.
        checkpoint: instead of the newest: "best", which one of the nodes has (``best_checkpoint``), or the name of its folder.

    Raises:
        ConfigError: there is no such node or checkpoint.
        RunDirectoryError: a run doesn't exist or has no nodes, or they are different runs.
    """
    found: dict[Path, tuple[str, Path]] = {}  # runs/latest is another name of a run
    for run in runs:
        found |= {directory.resolve(): (name, directory) for name, directory in _agents_in(named_folder(run))}
    names = [name for name, _ in found.values()]
    if len(set(names)) < len(names):
        raise RunDirectoryError(
            f"{' and '.join(map(str, runs))} have nodes with the same names, so they are different runs. Name one of them."
        )
    if node is not None and directory_name(node) not in names:
        raise ConfigError(f"{runs[0]}: there is no node {node!r}. Its nodes are {', '.join(names)}.")
    chosen = [directory for name, directory in found.values() if node is None or name == directory_name(node)]
    if checkpoint is None:
        return chosen
    best = best_checkpoint(chosen) if checkpoint == BEST else None
    named = [path for directory in chosen if is_checkpoint(path := directory / "checkpoints" / checkpoint)]
    if best is None and not named:
        names = sorted({path.name for directory in chosen for path in checkpoint_paths(directory / "checkpoints")})
        raise ConfigError(f"{runs[0]}: there is no checkpoint {checkpoint!r}. It has {', '.join([BEST, *names]) if names else 'none'}.")
    return named if best is None else [best]


def _agents_in(folder: Path) -> list[tuple[str, Path]]:
    """Name of the node and folder of every agent in the run, node or checkpoint ``folder``."""
    place = folder.resolve()
    if is_checkpoint(folder):
        return [(place.parents[1].name if place.parent.name == "checkpoints" else place.name, folder)]
    if place.parent.name == "checkpoints":
        raise RunDirectoryError(f"{folder}: there is no such checkpoint. Of old ones, only one per run.checkpoint_keep_h hours is kept.")
    if place.parent.name == "nodes" and place.parent.is_dir():
        if not folder.is_dir():
            others = ", ".join(path.name for path in node_directories(place.parents[1]))
            raise ConfigError(f"{folder}: there is no such node. The run has {others}.")
        return [(place.name, folder)]
    return [(directory.name, directory) for directory in node_directories(folder)]


def trained(
    run: Path,
    node: str | None = None,
    checkpoint: str | None = None,
    overrides: Mapping[str, object] = MappingProxyType({}),
) -> tuple[Config, dict[str, NDArray[np.float32]], list[Learned]]:
    """The settings of ``run``, the mean parameters of its nodes, and what the wrappers of their environments have learned; without nodes
    that have no checkpoint.

    Args:
        run, node, checkpoint: see ``agents``.
        overrides: settings that differ from the run's: dotted name -> value.

    Raises:
        ConfigError: ``run`` has no such node or checkpoint.
        RunDirectoryError: ``run`` has no checkpoint.
    """
    checkpoints, _ = load_checkpoints(agents([run], node, checkpoint))
    return settings_of(checkpoints[0], overrides), mean_parameters(checkpoints), learned_of(checkpoints)


def weights(run: Path) -> Weights:
    """The weights of ``run``, see ``agents``, for ``run.init_from``; RUN/best: of its best model. Raises UsageError if there are none."""
    checkpoint = "best" if run.name == "best" and not run.exists() and run.parent.exists() else None
    if checkpoint is not None:
        run = run.parent
    elif not run.exists():
        raise UsageError(
            f"run.init_from = {run}: there is no such run on this machine. Copy it, or start this node without --init-from: one node that "
            "has the weights gives them to all others."
        )
    try:
        checkpoints, _ = load_checkpoints(agents([run], None, checkpoint))
    except (ConfigError, RunDirectoryError) as error:
        raise UsageError(f"run.init_from: {error}") from None
    network = str(checkpoints[0].state.get("network", ""))
    return Weights(run, network, mean_parameters(checkpoints), learned_of(checkpoints))


def load_checkpoints(directories: Sequence[Path]) -> tuple[list[Checkpoint], list[str]]:
    """The newest checkpoint of every node, and why nodes are missing: killed before their first one or before the others ended, or left
    out when the run was resumed.

    Raises:
        RunDirectoryError: none has one.
    """
    checkpoints, missing = [], []
    for directory in directories:
        if len(directories) > 1 and _left_out(directory):
            missing.append(f"{directory}: the run's hosts.txt no longer has this node. --node {directory.name} evaluates it.")
            continue
        try:
            checkpoints.append(load_checkpoint(directory))
        except RunDirectoryError as error:
            missing.append(str(error))
    if not checkpoints:
        raise RunDirectoryError(missing[0])

    finished_at = max((_cluster_env_steps(checkpoint) for checkpoint in checkpoints if _finished(checkpoint)), default=-1)
    newest = max(checkpoints, key=_cluster_env_steps)
    file = _settings_file(newest)
    text = str(newest.state.get("config", "")) if file is None else file.read_text(encoding="utf-8")
    settings = toml_source(text, "").values  # without the user's modules, which may be missing
    recent_s = float(str(settings.get("run.checkpoint_interval_s", RunConfig().checkpoint_interval_s))) + LATE_S
    trained_s = max(float(checkpoint.state.get("report", {}).get("time_s", 0.0)) for checkpoint in checkpoints)
    recent = []
    for checkpoint in checkpoints:
        behind = _cluster_env_steps(newest) - _cluster_env_steps(checkpoint)
        if not _finished(checkpoint) and _cluster_env_steps(checkpoint) <= finished_at:
            missing.append(f"{checkpoint.path}: saved before the run was finished. --node {checkpoint.node} evaluates it.")
        elif behind * trained_s <= recent_s * _cluster_env_steps(newest):  # at the cluster's mean speed
            recent.append(checkpoint)
        else:
            missing.append(
                f"{checkpoint.path}: {behind:,} env_steps of the cluster older than the newest checkpoint. "
                f"--node {checkpoint.node} evaluates it."
            )
    return recent, missing


def _cluster_env_steps(checkpoint: Checkpoint) -> int:
    """How far the run was. The clocks of two machines may differ, so times can't tell this."""
    return int(checkpoint.state.get("cluster_env_steps", 0))


def _finished(checkpoint: Checkpoint) -> bool:
    return checkpoint.state.get("finish_reason") in ("budget", "target", "patience", "stop")


def _left_out(directory: Path) -> bool:
    """Whether the hosts.txt of the run no longer has the node of ``directory``."""
    try:
        _, hosts = read_hosts(directory.parents[1] / "hosts.txt")
    except (ConfigError, HostsError):
        return False
    return directory.name not in {directory_name(host.name) for host in hosts}


def settings_of(checkpoint: Checkpoint, overrides: Mapping[str, object]) -> Config:
    """The settings of the node that wrote ``checkpoint``, with ``overrides``; if it was copied without its run, those in it."""
    file = _settings_file(checkpoint)
    own = {} if file else toml_source(str(checkpoint.state["config"]), "").values
    return load_config(file, {**own, **overrides}, {})


def _settings_file(checkpoint: Checkpoint) -> Path | None:
    """That of the node; None if the checkpoint was copied without its run."""
    folder = checkpoint.path.resolve().parent
    return folder.parent / "config.toml" if folder.name == "checkpoints" else None


def mean_parameters(checkpoints: Sequence[Checkpoint]) -> dict[str, NDArray[np.float32]]:
    """The mean of every parameter over the nodes, name by name. Raises RunDirectoryError when names or shapes differ."""
    shapes = [{name: array.shape for name, array in checkpoint.model.items()} for checkpoint in checkpoints]
    for checkpoint, shape in zip(checkpoints, shapes, strict=True):
        if shape != shapes[0]:
            raise RunDirectoryError(f"{checkpoint.path}: its network differs from that of {checkpoints[0].path}. Evaluate one with --node.")
    names = checkpoints[0].model
    return {name: np.stack([c.model[name] for c in checkpoints]).mean(axis=0, dtype=np.float64).astype(np.float32) for name in names}


def learned_of(checkpoints: Sequence[Checkpoint]) -> list[Learned]:
    """What the wrappers have learned in the environments of all nodes."""
    return [state for checkpoint in checkpoints for state in checkpoint.learned]


def relative_distance(parameters: Parameters, mean: Parameters) -> float:
    """||x - mean|| / ||mean|| over all parameters together, without running statistics, in double precision."""
    names = [name for name in mean if not name.startswith(STATISTICS)]
    difference = sum(float(np.sum(np.square(parameters[name].astype(np.float64) - mean[name]))) for name in names)
    norm = sum(float(np.sum(np.square(mean[name].astype(np.float64)))) for name in names)
    return float(np.sqrt(difference / norm)) if norm > 0 else 0.0


@torch.no_grad()
def play(
    config: Config,
    parameters: Parameters,
    learned: Sequence[Learned] = (),
    *,
    episodes: int,
    stochastic: bool = False,
    seed: int = 0,
    device: str = "cpu",
    played: Callable[[int], None] = lambda count: None,
    parallel: int | None = None,
) -> list[Episode]:
    """Plays exactly ``episodes`` whole episodes with one agent, a fixed share of them in each environment.

    Args:
        learned: by the wrappers of environments in training. Their running statistics stay as they are.
        played: called with the number of episodes that have ended.
        parallel: at most so many environments, without workers; by default ENVIRONMENTS_MAX.
    """
    spec = specification_here(config.environment)
    # Small networks gain nothing from a second thread, and would wait for it on a busy machine.
    with torch_threads(1 if len(spec.observation_shape) <= 1 else min(torch.get_num_threads(), available_cores())):
        return _play(
            config, spec, parameters, learned, episodes, stochastic, seed, torch.device(device), played, parallel or ENVIRONMENTS_MAX
        )


def _play(
    config: Config,
    spec: EnvironmentSpec,
    parameters: Parameters,
    learned: Sequence[Learned],
    episodes: int,
    stochastic: bool,
    seed: int,
    device: torch.device,
    played: Callable[[int], None],
    parallel: int,
) -> list[Episode]:
    settings = config.environment
    count = min(episodes, settings.num_envs if settings.workers else parallel)
    quota = [episodes // count + (index < episodes % count) for index in range(count)]
    state = np.random.SeedSequence([_PURPOSE, seed]).generate_state(count + 1)
    seeds = [int(word) & 0x7FFFFFFF for word in state[:count]]
    sampler = torch.Generator().manual_seed(int(state[count]))
    agent = load_agent(config, spec, parameters, device)
    rollout = Rollout(spec, 1, count)
    try:
        environments = make_environments(
            settings.id,
            count,
            seeds=seeds,
            num_threads=torch.get_num_threads(),
            action_masks=spec.masked is not None,
            **settings.options(),
        )
    except Exception:
        if count == 1 or settings.workers:
            raise
        # Some emulators work only once in a process.
        return _play(config, spec, parameters, learned, episodes, stochastic, seed, device, played, parallel=1)
    games: list[Episode] = []
    try:
        environments.load_learned(learned, fixed=True)
        environments.reset(rollout.observation(0, 0, count))
        begins = torch.ones(count, dtype=torch.bool)
        for _ in range(STEPS_MAX):
            actions = agent.choose(torch.from_numpy(rollout.observation(0, 0, count)), begins, sampler if stochastic else None)
            for game in environments.step(actions.numpy(), rollout.row(0, 0, count)):
                if quota[game.environment] > 0:
                    quota[game.environment] -= 1
                    games.append(game)
                    played(len(games))
            if not any(quota):
                return games
            begins = (rollout.terminated | rollout.truncated | ~rollout.valid)[0]
            rollout.carry()
    finally:
        environments.close()
    raise ConfigError(
        f"{settings.id}: {episodes} episodes did not end within {STEPS_MAX:,} env_steps per environment. Give the environment a time limit."
    )


def specification_here(config: EnvironmentConfig) -> EnvironmentSpec:
    """The spec of a trained run's environment. Raises ConfigError if this machine can't create it, such as without its package."""
    try:
        return specification(config, lambda create, limit_s: create())
    except UsageError as error:
        raise ConfigError(error.text) from None


def load_agent(config: Config, spec: EnvironmentSpec, parameters: Parameters, device: torch.device) -> Algorithm:
    """The algorithm of the run with these parameters, to ask for actions only: its optimiser never steps."""
    heads = find_algorithm(config.algorithm.name).HEADS
    try:
        with network_lock:
            network = build_network(spec, channels_last=False, seed=config.run.seed, heads=heads, **config.network.values())
        flat = FlatParameters(network, device)
        flat.load({name: torch.from_numpy(np.ascontiguousarray(array)) for name, array in parameters.items()})
    except (RuntimeError, ValueError) as error:
        raise RunDirectoryError(f"the checkpoint does not fit the network of its config.toml: {error}") from None
    optimizer = build_optimizer(OptimizerSettings(), flat.numel, device)
    try:
        return build_algorithm(config.algorithm, network, flat, optimizer, seed=0)
    except AlgorithmError as error:
        raise ConfigError(f"algorithm: {error}.") from None


def _score(name: str, games: Sequence[Episode], distance: float, finite: MetricFilter) -> Score:
    returns = np.array([game.return_ for game in games])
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
    )
