"""The functions of ``import zpala``: train, evaluate, show and use a trained policy."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from operator import index
from pathlib import Path
from typing import Any

from zpala.cluster.launch import choose_nodes, launch
from zpala.cluster.remote.start import Machines
from zpala.config.options_and_variables import OPTION_FIELDS, OTHER_NAMES
from zpala.config.precedence import load_config
from zpala.config.python_values import as_settings, plain
from zpala.config.validation import hint_for_option
from zpala.errors import ConfigError, Error, ExitCode, describe_status
from zpala.node.resume import resumed_launch
from zpala.results.evaluate import Evaluation, evaluate_runs
from zpala.results.plot import plot_runs
from zpala.results.policy import Policy
from zpala.results.video import film
from zpala.runs.checkpoints import result_path
from zpala.runs.directory import node_directories
from zpala.runs.metrics_log import read_rows
from zpala.runs.trained_models import trained
from zpala.system.paths import user_path
from zpala.system.user_code.files import forget_edited_files, stop_import

__all__ = ["Policy", "Run", "TrainingFailed", "evaluate", "load_policy", "plot", "train", "video"]

AnyPath = str | os.PathLike[str]
MORE_OPTIONS = {  # of ``train``; on the command line, each sets one entry
    "target": "run.target",
    "callbacks": "run.callbacks",
    "wrappers": "environment.wrappers",
    "env_args": "environment.args",
    "eval_args": "run.eval_args",
    "network_args": "network.args",
}
Named = str | Callable[..., Any] | None  # a name, or the function or class itself


class Run(os.PathLike[str]):
    """A run directory, which may still be written. All functions that take a path take it, too.

    Args:
        path: such as ``"runs/latest"``.
    """

    def __init__(self, path: AnyPath) -> None:
        self.path = Path(path)

    def __fspath__(self) -> str:
        return str(self.path)

    def __str__(self) -> str:
        return str(self.path)

    def __repr__(self) -> str:
        return f"zpala.Run({str(self.path)!r})"

    def __truediv__(self, name: AnyPath) -> Path:
        return self.path / name

    def __eq__(self, other: object) -> bool:
        return self.path == (other.path if isinstance(other, Run) else other)

    def __hash__(self) -> int:
        return hash(self.path)

    def metrics(self, node: str | None = None) -> dict[str, list[Any]]:
        """The metrics of all nodes, or of one, as equally long columns, such as for ``pandas.DataFrame``. Missing numbers are nan.

        Raises:
            ConfigError: there is no such node.
            RunDirectoryError: this is no run directory.
        """
        directories = node_directories(self.path)
        nodes = [directory.name for directory in directories]
        if node is not None and node not in nodes:
            raise ConfigError(
                f"{self}: there is no node {node!r}. Its nodes are {', '.join(nodes)}."
            )
        files = [
            directory / "metrics.jsonl"
            for directory in directories
            if node in (None, directory.name)
        ]
        rows = [row for file in files if file.exists() for row in read_rows(file)]
        names = dict.fromkeys(name for row in rows for name in row)
        return {
            name: [math.nan if row.get(name) is None else row[name] for row in rows]
            for name in names
        }

    def evaluate(self, **options: Any) -> Evaluation:
        """See ``zpala.evaluate``."""
        return evaluate(self, **options)

    def policy(self, **options: Any) -> Policy:
        """See ``zpala.load_policy``."""
        return load_policy(self, **options)

    def plot(self, out: AnyPath | None = None, **options: Any) -> Path:
        """Draws the learning curve, by default into curves.png in the run directory, and returns the picture's path. See ``zpala.plot``."""
        file = self / "curves.png" if out is None else Path(out)
        plot(self, file, **options)
        return file

    def video(self, out: AnyPath | None = None, **options: Any) -> Path:
        """Films the agent, by default into film.mp4 in the run directory, and returns the film's path. See ``zpala.video``."""
        file = result_path(self.path, "film.mp4") if out is None else Path(out)
        video(self, file, **options)
        return file


class TrainingFailed(Error):
    """A run of ``train`` has failed, was stopped or missed its target. The nodes' logs have the reason.

    Attributes:
        run: The ``Run``, with the checkpoints that its nodes have written.
        exit_code: Exit status that ``zpala launch`` would have had.
    """

    def __init__(self, run: Path, exit_code: int) -> None:
        super().__init__(
            f"{run}: {describe_status(exit_code)}. The nodes' logs are {run}/nodes/*/log.txt.",
            exit_code,
        )
        self.run = Run(run)

    def __reduce__(self) -> tuple[Any, ...]:  # another process may have trained
        return type(self), (self.run.path, self.exit_code)


def train(
    run_file: AnyPath | None = None,
    *,
    nodes: int | None = None,
    peers: AnyPath | None = None,
    python: AnyPath | None = None,
    data: AnyPath | Sequence[AnyPath] = (),
    detach: bool = False,
    settings: Mapping[str, object] | None = None,
    resume: bool | None = None,
    trust: bool = False,
    **options: object,
) -> Run:
    """Trains on this machine or on others, as ``zpala launch`` does.

    Args:
        run_file: a TOML file with settings; examples/settings.md lists them.
        nodes: 1 to 256 processes, which average their models; by default 1, or as before with ``resume``.
        peers: A hosts.txt. One node for each of its lines is started over ssh, in place of ``nodes``.
        python: With ``peers``: the Python that has zpala on the machines.
        data: With ``peers``: files or folders that the machines need besides your code.
        detach: With ``peers``: return as soon as the nodes have been started. The same call later fetches the results.
        settings: further settings, such as ``{"algorithm.lr": 1e-3}``.
        resume: By default, the call continues the last run with the same settings, code and nodes, unless that has finished or is
            still running. True continues the run whose directory is given as ``run_file``. False always starts a new run.
        trust: With ``resume``: see ``evaluate``.
        options: the options of ``zpala launch``, such as ``env="CartPole-v1"``, ``target_return=475``,
            ``target={"env/waiting_time": "<= 10"}``, ``best_by="min env/waiting_time"`` and ``env_args={"gravity": 5.0}``.
            Environment, algorithm, network and wrappers can also be functions and classes;
            ``callbacks=[...]`` takes objects, too, and every node gets a copy. Those that no file has, such as a lambda or a class of
            the calling script or notebook, are stored in the run with the present values of the variables that they use.

    Raises:
        ConfigError: a setting is unknown or has an invalid value.
        RunDirectoryError: the run directory belongs to another run, or can't be created.
        NetworkError, SecurityError: a machine of ``peers`` can't be reached, or ssh can't log in.
        TrainingFailed: a node failed, the run was stopped, or it did not reach its target.
        KeyboardInterrupt: Ctrl-C, after the checkpoint. A loop over several runs ends, too.
    """
    stop_import()
    forget_edited_files()
    fields = {
        **OPTION_FIELDS,
        **MORE_OPTIONS,
        **{alias: OPTION_FIELDS[name] for alias, name in OTHER_NAMES.items()},
    }
    if unknown := options.keys() - fields.keys():
        name = min(unknown)
        if hint := hint_for_option(name):
            raise ConfigError(
                f"train(): unknown option {name!r}. {hint} Any setting can be given as settings={{'section.field': value}}."
            )
        raise ConfigError(f"train(): unknown option {name!r}. The options are {', '.join(fields)}.")
    overrides = as_settings(
        {**(settings or {}), **{fields[name]: value for name, value in options.items()}}
    )
    nodes = plain("nodes", nodes)
    file = None if run_file is None else Path(run_file)
    default_nodes = 1
    if resume:
        config, default_nodes = resumed_launch(file, overrides, {}, trust=trust)
    else:
        config = load_config(file, overrides, {})
    data_paths = [data] if isinstance(data, str | os.PathLike) else data
    machines = Machines(
        peers=None if peers is None else user_path(peers),
        python=None if python is None else os.fspath(python),
        data=[user_path(path) for path in data_paths] or None,
        detach=detach,
    )
    chosen = choose_nodes(nodes, machines, config.run.directory if resume else None)
    run, status = launch(config, nodes=chosen or default_nodes, resume=resume)
    if status == ExitCode.INTERRUPTED:
        raise KeyboardInterrupt
    if status != ExitCode.FINISHED:
        raise TrainingFailed(run, status)
    return Run(run)


def evaluate(
    run: AnyPath,
    *,
    episodes: int = 30,
    checkpoint: str | None = None,
    stochastic: bool = False,
    seed: int = 0,
    env: Named = None,
    env_args: Mapping[str, object] | None = None,
    algorithm: Named = None,
    network: Named = None,
    trust: bool = False,
) -> Evaluation:
    """Evaluates the final agent of every node of ``run`` and their average, or one node or checkpoint, as ``zpala eval`` does.

    Args:
        checkpoint: "best", the model with the best evaluation during training; or the name of a checkpoint's folder. Default: the newest.
        env_args: arguments of the environment that differ from those of the run.
        env, algorithm, network: replace those of the run.
        trust: Execute the code that the run names, even if you have not trained it on this machine.

    Raises:
        ConfigError: ``run`` has no such checkpoint, or this machine can't create its environment.
        RunDirectoryError: ``run`` has no checkpoint, or needs ``trust``.
        EnvironmentFailed: the environment crashed or hung, and replacing it did not help.
    """
    overrides = _replaced(env, algorithm, network, env_args)
    return evaluate_runs(
        [Path(run)],
        episodes=index(episodes),
        checkpoint=checkpoint,
        stochastic=stochastic,
        seed=index(seed),
        overrides=overrides,
        trust=trust,
    )


def load_policy(
    run: AnyPath,
    *,
    node: str | None = None,
    checkpoint: str | None = None,
    stochastic: bool = False,
    seed: int = 0,
    env: Named = None,
    algorithm: Named = None,
    network: Named = None,
    trust: bool = False,
) -> Policy:
    """The trained policy of ``run``.

    Args:
        run: a run directory, the folder of a node, or one checkpoint.
        node: the agent of this node; by default the average of all nodes' parameters.
        stochastic: sample actions instead of taking the best one, with ``seed``.
        checkpoint, env, algorithm, network, trust: see ``evaluate``.

    Raises:
        ConfigError: ``run`` has no such node or checkpoint.
        RunDirectoryError: ``run`` has no checkpoint, or needs ``trust``.
    """
    agent = trained(Path(run), node, checkpoint, _replaced(env, algorithm, network), trust=trust)
    return Policy(agent, stochastic=stochastic, seed=index(seed))


def plot(
    runs: AnyPath | Sequence[AnyPath],
    out: AnyPath,
    *,
    over: str = "env_steps",
    metric: str | None = None,
) -> None:
    """Draws the learning curves of one or several runs into ``out``, a .png or .svg, as ``zpala plot`` does.

    Args:
        over: the horizontal axis: env_steps, env_steps_per_node or minutes.
        metric: drawn instead of the return, such as "env/is_success".

    Raises:
        ConfigError: no run has ``metric``, or ``out`` is neither .png nor .svg.
        RunDirectoryError: a run has nothing to draw, or ``out`` can't be written.
    """
    plot_runs(
        [Path(run) for run in ([runs] if isinstance(runs, str | os.PathLike) else runs)],
        out=Path(out),
        over=over,
        metric=metric,
    )


def video(
    run: AnyPath,
    out: AnyPath,
    *,
    episodes: int = 1,
    checkpoint: str | None = None,
    seed: int = 0,
    env: Named = None,
    algorithm: Named = None,
    network: Named = None,
    env_args: Mapping[str, object] | None = None,
    trust: bool = False,
) -> None:
    """Films the averaged agent of ``run``, or that of one node or checkpoint, as ``zpala video`` does. ``out``: an .mp4 or .gif.

    ``checkpoint``, ``env``, ``algorithm``, ``network``, ``env_args``, ``trust``: see ``evaluate``.

    Raises:
        ConfigError: the environment can't be rendered, or ``out`` is neither .mp4 nor .gif.
        RunDirectoryError: ``run`` has no checkpoint, or ``out`` can't be written.
        EnvironmentFailed: the environment raised an exception.
    """
    overrides = _replaced(env, algorithm, network, env_args)
    film(
        Path(run),
        Path(out),
        episodes=index(episodes),
        checkpoint=checkpoint,
        seed=index(seed),
        overrides=overrides,
        trust=trust,
    )


def _replaced(
    env: Named, algorithm: Named, network: Named, env_args: Mapping[str, object] | None = None
) -> dict[str, object]:
    given = {"environment.id": env, "algorithm.name": algorithm, "network.name": network}
    replaced = {field: value for field, value in given.items() if value is not None}
    arguments = {f"environment.args.{name}": value for name, value in (env_args or {}).items()}
    forget_edited_files()
    return as_settings({**replaced, **arguments})
