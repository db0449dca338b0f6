"""The functions that ``import zpala`` offers: train an agent, then evaluate, show and use it."""

import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import index
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack

from numpy.typing import ArrayLike, NDArray

from zpala.callback import Callback
from zpala.cluster.launch import choose_nodes, launch, settings_of_launch
from zpala.cluster.plan import RemoteOptions
from zpala.cluster.study.launch import launch_study
from zpala.cluster.study.stored import study_in
from zpala.config.cli_options import OPTIONS
from zpala.config.precedence import load_config
from zpala.config.python_values import as_settings, to_builtin_types
from zpala.config.sections import Config
from zpala.config.settings_source import SettingsSource
from zpala.config.study import STUDY_FILE, Study, find_study
from zpala.config.toml_files import file_source
from zpala.config.validation import hint_for_option
from zpala.errors import ConfigError, Error, ExitCode, RunDirectoryError, describe_status
from zpala.node.setup.run_choice import resumed_launch
from zpala.results.episode_plot import draw_episode
from zpala.results.evaluate import Evaluation, EvaluationOptions
from zpala.results.plot import plot_runs
from zpala.results.policy import Policy
from zpala.results.report import Report, evaluate_paths
from zpala.results.stored_evaluations import Request
from zpala.results.transition_table import read_steps
from zpala.results.video import record_video
from zpala.runs.checkpoints import result_path
from zpala.runs.directory import node_directories
from zpala.runs.metrics_log import read_rows
from zpala.runs.study import read_study
from zpala.runs.trained_models import load_trained
from zpala.system.command_start import mark_command_start
from zpala.system.paths import user_path
from zpala.system.user_code.file_importer import forget_edited_files, stop_import
from zpala.system.user_code.pickled_objects import holding_pickles

AnyPath = str | os.PathLike[str]
Code = str | Callable[..., Any]  # A name, or the function or class itself.


class TrainOptions(TypedDict, total=False):
    """The keyword arguments of ``zpala.train`` that are short names for frequent settings.

    They match the options of ``zpala launch``, which the manual describes: ``num_envs=8`` is
    ``--num-envs 8``. An option that can be repeated takes a whole list or dict here, such as
    ``env_args={"size": 8}`` or ``target={"env/waiting_time": "<= 10"}``. ``lr`` may be a function
    of the run's progress, which rises from 0 to 1. Every node gets its own copy of the callbacks.

    A setting that you leave out keeps the value of the run file, of the preset, or its default.
    None is a value: ``eval_every=None`` turns evaluations off even if the run file has them.

    Example:
        ```python
        options = zpala.TrainOptions(env="CartPole-v1", algorithm="ppo")
        run = zpala.train(nodes=2, **options)
        ```
    """

    preset: str | None
    env: Code
    env_args: Mapping[str, object]
    wrappers: Sequence[Code]
    controller: Code | ArrayLike | None
    compare_only: bool
    max_correction: float
    action_memory: bool
    num_envs: int
    workers: int | Literal["auto"]
    algorithm: Code
    num_steps: int
    lr: float | Sequence[float] | str | Callable[[float], float]
    network: Code
    network_args: Mapping[str, object]
    freeze: str | Sequence[str]
    total_env_steps: int | None
    time: str | None
    target_return: float | None
    target: Mapping[str, float | str | None]
    eval_every: int | None
    eval_args: Mapping[str, object]
    best_by: str
    callbacks: Sequence[Callback | Code]
    seed: int
    deterministic: bool
    run_dir: AnyPath | None
    init_from: AnyPath | None
    steps_from: AnyPath | Sequence[AnyPath]
    device: str
    topology: AnyPath
    wait_for: int | Literal["all"]
    start_timeout: float
    listen: str | None
    name: str | None
    key: AnyPath | None
    insecure: bool


@holding_pickles()
def evaluate(
    run: AnyPath | Sequence[AnyPath],
    *,
    out: AnyPath | Sequence[AnyPath] = (),
    episodes: int = 30,
    checkpoint: str | None = None,
    all_nodes: bool = False,
    controller: Code | ArrayLike | None = None,
    stochastic: bool | None = None,
    seed: int = 0,
    env: Code | None = None,
    env_args: Mapping[str, object] | None = None,
    algorithm: Code | None = None,
    network: Code | None = None,
    wrappers: Sequence[Code] | None = None,
    unfinished: bool = False,
    fresh: bool = False,
    trust: bool = False,
) -> Evaluation | Report:
    """Plays episodes with the trained agent of a run, or with all agents of a study, as ``zpala eval`` does.

    For a run directory, the agent has the average of all nodes' parameters.

    Args:
        run: A run directory, the folder of one node, or one checkpoint. Or a list of them, or the folder of a study.
        out: Files to write: the table as .csv, .md or .tex, and the figure as .pdf, .png or .svg.
        episodes: Number of episodes per agent.
        checkpoint: "best" for the model with the best evaluation during training, or the name of a
            checkpoint's folder. By default, the newest checkpoint.
        all_nodes: Whether to evaluate the agent of each node, too.
        controller: Another controller to compare with: a function from observation to action, a class, or a
            constant action. A residual policy still acts on top of the controller that it was trained with.
        stochastic: True samples actions, and False takes the best one. By default, the run's
            ``run.eval_stochastic`` decides.
        seed: Seed of the environments and of sampled actions. The episodes always differ from those of training.
        env: An environment that replaces the run's.
        env_args: Arguments of the environment that differ from the run's.
        algorithm: An algorithm class that replaces the run's.
        network: A network class that replaces the run's.
        wrappers: Wrappers that replace the run's.
        unfinished: Whether a study's runs that have failed, were stopped or are still running count, too.
        fresh: Whether the runs of a report play again, instead of using their stored evaluations.
        trust: Whether to execute the code that the run names, even if you have not trained the run
            on this machine.

    Returns:
        For one run, an ``Evaluation``. The score of the run's agent comes last. With a controller, ``comparison`` says
        whether the agent is better. For a study, for several runs, or with ``out``, a ``Report``.

    Raises:
        ConfigError: The run has no such checkpoint, this machine can't create its environment, or
            the controller fails.
        RunDirectoryError: The run has no checkpoint, or needs ``trust``.
        EnvironmentFailed: The environment crashed or hung, and replacing it did not help.

    Example:
        ```python
        evaluation = zpala.evaluate("runs/latest", episodes=10)
        print(evaluation.scores[-1].mean)
        ```
    """
    overrides = _overrides(env, algorithm, network, env_args, controller, wrappers)
    options = EvaluationOptions(index(episodes), stochastic=stochastic, seed=index(seed), all_nodes=all_nodes)
    request = Request(options, checkpoint=checkpoint, overrides=overrides, trust=trust)
    return evaluate_paths(_paths(run), request, out=_paths(out), unfinished=unfinished, fresh=fresh)


@holding_pickles()
def load_policy(
    run: AnyPath,
    *,
    node: str | None = None,
    checkpoint: str | None = None,
    stochastic: bool | None = None,
    seed: int = 0,
    env: Code | None = None,
    algorithm: Code | None = None,
    network: Code | None = None,
    wrappers: Sequence[Code] | None = None,
    controller: Code | None = None,
    trust: bool = False,
) -> Policy:
    """Loads the trained policy of a run, so that your own code can ask it for actions.

    Args:
        run: A run directory, the folder of one node, or one checkpoint.
        node: Name of the node whose agent to load. By default, the policy has the average of all
            nodes' parameters.
        checkpoint: "best" for the model with the best evaluation during training, or the name of a
            checkpoint's folder. By default, the newest checkpoint.
        stochastic: True samples actions, and False takes the best one. By default, the run's
            ``run.eval_stochastic`` decides.
        seed: Seed for sampling actions.
        env: An environment that replaces the run's.
        algorithm: An algorithm class that replaces the run's.
        network: A network class that replaces the run's.
        wrappers: Wrappers that replace the run's.
        controller: The controller that the policy corrects, if another version of Python has pickled the run's.
        trust: Whether to execute the code that the run names, even if you have not trained the run
            on this machine.

    Returns:
        The policy. Call it with an observation to get an action.

    Raises:
        ConfigError: The run has no such node or checkpoint.
        RunDirectoryError: The run has no checkpoint, or needs ``trust``.

    Example:
        ```python
        policy = zpala.load_policy("runs/latest")
        observation, info = gymnasium.make("CartPole-v1").reset()
        action = policy(observation)
        ```
    """
    overrides = _overrides(env, algorithm, network, controller=controller, wrappers=wrappers)
    agent = load_trained(Path(run), node, checkpoint, overrides, trust=trust)
    return Policy(agent, stochastic=stochastic, seed=index(seed))


def plot(
    runs: AnyPath | Sequence[AnyPath],
    out: AnyPath | None = None,
    *,
    over: str = "env_steps",
    metric: str | None = None,
    baseline: float | None = None,
    unfinished: bool = False,
) -> Path:
    """Draws the learning curves of a study, or of one or several runs, as ``zpala plot`` does.

    It also writes the plotted points to a .csv file with the same name as ``out``.

    Args:
        runs: The folder of a study or a run directory, or several.
        out: The .png, .svg or .pdf file to write. By default, curves.png in the first of these folders.
        over: The horizontal axis: "env_steps", "env_steps_per_node" or "minutes".
        metric: A metric to draw instead of the return, such as "env/is_success".
        baseline: The height of a horizontal line, such as the return without control.
        unfinished: Whether a study's runs that have failed, were stopped or are still running count, too.

    Returns:
        The path of the image.

    Raises:
        ConfigError: No run has ``metric``, or ``out`` is not .png, .svg or .pdf.
        RunDirectoryError: A run has nothing to draw, or ``out`` can't be written.

    Example:
        ```python
        zpala.plot("runs/latest", "curves.png", over="minutes")
        ```
    """
    paths = _paths(runs)
    file = paths[0] / "curves.png" if out is None else Path(out)
    plot_runs(paths, out=file, over=over, metric=metric, baseline=baseline, unfinished=unfinished)
    return file


@holding_pickles()
def plot_episode(
    run: AnyPath,
    out: AnyPath | None = None,
    *,
    show: str | Sequence[str] = (),
    stochastic: bool | None = None,
    seed: int = 0,
    controller: Code | ArrayLike | None = None,
    env: Code | None = None,
    env_args: Mapping[str, object] | None = None,
    algorithm: Code | None = None,
    network: Code | None = None,
    wrappers: Sequence[Code] | None = None,
    trust: bool = False,
) -> Path:
    """Draws one new episode of the agent and of the controller over time, as ``zpala plot --episode`` does.

    It also writes all quantities of all steps to a .csv file with the same name as ``out``.

    Args:
        run: A run directory, the folder of one node, one checkpoint, or ``run / "best"``.
        out: The .png, .svg or .pdf file to write. By default, episode.png in the run directory.
        show: The quantities to draw, such as "action" or "observation.tank*". By default, the first
            few observations, actions and numbers in ``info``, and the reward. Names with commas between them,
            such as "observation.level,observation.target", share a panel.
        stochastic: True samples actions, and False takes the best one. By default, the run's
            ``run.eval_stochastic`` decides.
        seed: Seed of the episode, which is the same for the agent and the controller.
        controller: Another controller to compare with.
        env: An environment that replaces the run's.
        env_args: Arguments of the environment that differ from the run's.
        algorithm: An algorithm class that replaces the run's.
        network: A network class that replaces the run's.
        wrappers: Wrappers that replace the run's.
        trust: Whether to execute the code that the run names, even if you have not trained the run
            on this machine.

    Returns:
        The path of the image.

    Raises:
        ConfigError: ``show`` matches nothing, the controller fails, or ``out`` is not .png, .svg or .pdf.
        RunDirectoryError: The run has no checkpoint or needs ``trust``, or ``out`` can't be written.

    Example:
        ```python
        zpala.plot_episode("runs/latest", "episode.png", show=["action", "reward"])
        ```
    """
    file = result_path(Path(run), "episode.png") if out is None else Path(out)
    patterns = [show] if isinstance(show, str) else show
    overrides = _overrides(env, algorithm, network, env_args, controller, wrappers)
    draw_episode(
        Path(run), file, show=patterns, seed=index(seed), stochastic=stochastic, overrides=overrides, trust=trust
    )
    return file


@holding_pickles()
def video(
    run: AnyPath,
    out: AnyPath | None = None,
    *,
    episodes: int = 1,
    checkpoint: str | None = None,
    stochastic: bool | None = None,
    seed: int = 0,
    env: Code | None = None,
    algorithm: Code | None = None,
    network: Code | None = None,
    wrappers: Sequence[Code] | None = None,
    controller: Code | None = None,
    env_args: Mapping[str, object] | None = None,
    trust: bool = False,
) -> Path:
    """Records a video of the trained agent, as ``zpala video`` does.

    For a run directory, the agent has the average of all nodes' parameters.

    Args:
        run: A run directory, the folder of one node, or one checkpoint.
        out: The .mp4 or .gif file to write. By default, video.mp4 in the run directory.
        episodes: Number of episodes to record.
        checkpoint: "best" for the model with the best evaluation during training, or the name of a
            checkpoint's folder. By default, the newest checkpoint.
        stochastic: True samples actions, and False takes the best one. By default, the run's
            ``run.eval_stochastic`` decides.
        seed: Seed of the environment and of sampled actions.
        env: An environment that replaces the run's.
        algorithm: An algorithm class that replaces the run's.
        network: A network class that replaces the run's.
        wrappers: Wrappers that replace the run's.
        controller: The controller that the policy corrects, if another version of Python has pickled the run's.
        env_args: Arguments of the environment that differ from the run's.
        trust: Whether to execute the code that the run names, even if you have not trained the run
            on this machine.

    Returns:
        The path of the video.

    Raises:
        ConfigError: The environment can't be rendered, or ``out`` is neither .mp4 nor .gif.
        RunDirectoryError: The run has no checkpoint, or ``out`` can't be written.
        EnvironmentFailed: The environment raised an exception.

    Example:
        ```python
        zpala.video("runs/latest", "agent.mp4", episodes=3)
        ```
    """
    overrides = _overrides(env, algorithm, network, env_args, controller, wrappers)
    file = result_path(Path(run), "video.mp4") if out is None else Path(out)
    record_video(
        Path(run),
        file,
        episodes=index(episodes),
        checkpoint=checkpoint,
        seed=index(seed),
        stochastic=stochastic,
        overrides=overrides,
        trust=trust,
    )
    return file


class Run(os.PathLike[str]):
    """The directory of a run or a study, which may still be training.

    ``zpala.train`` returns a ``Run``. Every function that takes a path also takes a ``Run``, and
    ``run / "best"`` is a path inside it. The methods ``evaluate``, ``plot``, ``plot_episode`` and
    ``video`` call the functions of ``zpala`` with the same names on this run, and ``policy`` calls
    ``load_policy``.

    Args:
        path: The run directory, such as ``"runs/latest"``. It becomes the attribute ``path``.

    Example:
        ```python
        run = zpala.Run("runs/latest")
        print(run.evaluate(episodes=10).table())
        ```
    """

    evaluate = evaluate
    policy = load_policy
    plot = plot
    plot_episode = plot_episode
    video = video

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

    def runs(self) -> dict[tuple[str, str, int], Run]:
        """Returns the runs of a study by their variant, environment and seed. Some may not have started yet.

        Raises:
            RunDirectoryError: The path is not the folder of a study.

        Example:
            ```python
            policy = study.runs()["baseline", "ALE/Pong-v5", 1].policy()
            ```
        """
        runs = read_study(self.path)
        if runs is None:
            raise RunDirectoryError(f"{self} is not the folder of a study.")
        return {(run.variant, run.env, run.seed): Run(self.path / run.directory) for run in runs}

    def metrics(self, node: str | None = None) -> dict[str, list[Any]]:
        """Returns the metrics that the nodes have logged so far, as columns of equal length.

        Args:
            node: Name of one node, such as "n0". By default, the rows of all nodes are
                concatenated.

        Returns:
            A list of values for each metric's name. A missing value is nan.

        Raises:
            ConfigError: The run has no such node.
            RunDirectoryError: The path is not a run directory.

        Example:
            ```python
            table = pandas.DataFrame(run.metrics())
            ```
        """
        directories = node_directories(self.path)
        nodes = [directory.name for directory in directories]
        if node is not None and node not in nodes:
            raise ConfigError(f"{self}: there is no node {node!r}. Its nodes are {', '.join(nodes)}.")
        files = [directory / "metrics.jsonl" for directory in directories if node in (None, directory.name)]
        rows = [row for file in files if file.exists() for row in read_rows(file)]
        names = dict.fromkeys(name for row in rows for name in row)
        return {name: [math.nan if row.get(name) is None else row[name] for row in rows] for name in names}

    def steps(self) -> dict[str, NDArray[Any]]:
        """Returns the environment steps that the nodes have logged so far, as columns of equal length.

        Each row is one step of one agent. The rows are sorted by simulator, episode, agent and step.
        Observations and actions have the units of the environment with its wrappers. An array has a
        column for each of its numbers, such as ``action.0`` or ``observation.position.2``.

        Returns:
            A NumPy array for each column: ``simulator``, ``agent``, ``episode``, ``step``,
            ``observation``, ``action``, ``reward``, ``learned_reward``, ``next_observation``,
            ``terminated`` and ``truncated``. The page "Run directory" describes them.

        Raises:
            RunDirectoryError: The run has no experience log. The message says why.

        Example:
            ```python
            steps = pandas.DataFrame(run.steps())
            returns = steps.groupby(["simulator", "episode"])["reward"].sum()
            ```
        """
        return read_steps(self.path)


class TrainingFailed(Error):
    """The run that ``train`` started has failed, was stopped, or missed its target.

    The nodes' logs have the reason.

    Attributes:
        run: The ``Run``, with the checkpoints that its nodes have written.
        exit_code: The exit status that ``zpala launch`` would have had.

    Example:
        ```python
        try:
            run = zpala.train(env="CartPole-v1", target_return=475)
        except zpala.TrainingFailed as error:
            run = error.run
        ```
    """

    def __init__(self, run: Path, exit_code: int) -> None:
        logs = "**/nodes/*/log.txt" if (run / STUDY_FILE).exists() else "nodes/*/log.txt"
        super().__init__(f"{run}: {describe_status(exit_code)}. The nodes' logs are {run}/{logs}.", exit_code)
        self.run = Run(run)

    def __reduce__(self) -> tuple[Any, ...]:
        # The error must survive pickling, because ``train`` may run in a process pool.
        return type(self), (self.run.path, self.exit_code)


@holding_pickles()
def train(
    run_file: AnyPath | None = None,
    *,
    envs: Sequence[Code] | None = None,
    seeds: Iterable[int] | None = None,
    variants: Mapping[str, Mapping[str, object]] | None = None,
    parallel: int | None = None,
    nodes: int | None = None,
    peers: AnyPath | None = None,
    slurm: str | None = None,
    ray: bool = False,
    cpus: int | None = None,
    gpus: float | None = None,
    python: AnyPath | None = None,
    setup: str | None = None,
    export: str | Sequence[str] = (),
    data: AnyPath | Sequence[AnyPath] = (),
    detach: bool = False,
    no_preflight: bool = False,
    settings: Mapping[str, object] | None = None,
    resume: bool | None = None,
    trust: bool = False,
    **options: Unpack[TrainOptions],
) -> Run:
    """Trains an agent on this machine or on others, as ``zpala launch`` does.

    Every setting of a run file can be given in ``settings`` by its dotted name. Frequent settings
    also have a keyword, such as ``env`` or ``lr``; ``TrainOptions`` lists them. A keyword overrides
    ``settings``, which overrides the run file, which overrides the preset.

    The environment, controller, algorithm, network, wrappers and callbacks can be your own functions and
    classes. If the nodes can't import one from a file, such as a lambda or a class in a notebook,
    zpala stores it in the run, with the current values of the variables that it uses.

    Args:
        run_file: A TOML file with settings, or the folder of a study to continue or extend. With
            ``resume=True``, the run directory instead.
        envs: The environments of a study, which has one run for each environment, seed and variant.
        seeds: The seeds of a study, such as ``range(1, 6)``.
        variants: The variants of a study by name, the baseline first. Each is a dict with short names as in
            ``options``, dotted names as in ``settings``, or "nodes".
        parallel: Number of a study's runs that train on this machine at a time. By default, zpala plans it.
        nodes: Number of nodes, from 1 to 256. Each node is a process or a job, and they
            average their models. By default, zpala plans them for this machine or Ray, or starts 4 on Slurm.
            A resumed run keeps its number.
        peers: A hosts.txt, instead of ``nodes``. zpala starts one node for each line, over ssh.
        slurm: The options of sbatch, such as "-p cpu -c 16 -t 4:00:00". zpala submits one job for
            each of the ``nodes``.
        ray: Whether to start the ``nodes`` on a running Ray cluster. If you have called ``ray.init``, that
            connection is used. Otherwise zpala connects, and the process stays connected.
        cpus: With ``ray``, the number of CPUs for each node. The default is 1.
        gpus: With ``ray``, the share of a GPU for each node, such as 1 or 0.25. The default is 0, or 1 with
            ``device="cuda"``.
        python: With ``peers`` or ``slurm``, the machines' Python, in which zpala is installed: a path, or a
            command with arguments.
        setup: With ``peers``, ``slurm`` or ``ray``, a shell command that prepares each machine, such as
            "module load x".
        export: With ``peers``, ``slurm`` or ``ray``, the environment variables to pass on, each as NAME or NAME=VALUE.
        data: With ``peers`` or ``ray``, the files or folders that the machines need besides your code.
        detach: With ``peers`` or ``slurm``, whether to return as soon as the nodes have been
            started or submitted. Repeat the call later to wait for the results.
        no_preflight: With ``peers``, ``slurm`` or ``ray``, whether to skip the preflight check, which tries the
            environment on this machine before the launch.
        settings: Any settings by dotted name, such as ``{"algorithm.gamma": 0.98}``.
        resume: True continues the run whose directory is ``run_file``. False always starts a new
            run. By default, the call continues the last run with the same settings, code and nodes,
            unless that run has finished or is still running.
        trust: With ``resume=True`` or a study's folder, whether to execute the code that the run names, even if you
            have not trained the run on this machine.
        **options: Frequent settings by their short names. See ``TrainOptions``.

    Returns:
        The run, which you can evaluate, plot or load a policy from, or the folder of the study.

    Raises:
        ConfigError: A setting is unknown or has an invalid value, or Slurm refuses a job.
        RunDirectoryError: The run directory belongs to another run, or can't be created.
        NetworkError: A machine of ``peers`` can't be reached, or there is no Ray cluster with room for the nodes.
        SecurityError: ssh can't log in to a machine of ``peers``.
        TrainingFailed: A node failed, or the run was stopped or missed its target. A study first trains its other runs.
        KeyboardInterrupt: You pressed Ctrl-C, and the nodes have written their checkpoints.

    Example:
        ```python
        run = zpala.train(
            env="CartPole-v1",
            algorithm="ppo",
            nodes=2,
            total_env_steps=100_000,
            settings={"algorithm.gamma": 0.98},
        )
        ```
    """
    mark_command_start()
    stop_import()
    forget_edited_files()
    values = {**(settings or {}), **_options_as_settings(options)}
    nodes = to_builtin_types("nodes", nodes)
    file = None if run_file is None else Path(run_file)
    machines = RemoteOptions(
        peers=None if peers is None else user_path(peers),
        python=None if python is None else os.fspath(python),
        setup=setup,
        export=(export,) if isinstance(export, str) else tuple(export),
        data=tuple(_paths(data)),
        detach=detach,
        slurm=slurm,
        no_preflight=no_preflight,
        ray=ray,
        cpus=to_builtin_types("cpus", cpus),
        gpus=to_builtin_types("gpus", gpus),
    )
    if isinstance(seeds, Iterable) and not isinstance(seeds, str | range):
        seeds = to_builtin_types("seeds", list(seeds))
    given = {"envs": envs, "seeds": seeds, "variants": variants, "parallel": parallel, "nodes": nodes}
    source = None
    if file is not None and (file / STUDY_FILE).exists():
        study: Study | None = study_in(file, values, SettingsSource("", given, {}), trust=trust)
    else:
        source = None if resume or file is None else file_source(file)
        study = find_study(source, values, SettingsSource("", given, {}))
    if study is not None:
        folder, status = launch_study(study, machines, resume=resume, repeat="repeat the call", load=_load_values)
        assert folder is not None  # noqa: S101  # The study has a name.
        run = folder
    elif resume:
        config, earlier_nodes = resumed_launch(file, as_settings(values), trust=trust)
        run, status = launch(
            config, nodes=choose_nodes(nodes, machines, config.run.directory, earlier_nodes), resume=True
        )
    else:
        config, _ = _load_values(source, values, {})
        chosen = choose_nodes(nodes, machines, None)
        config = settings_of_launch(config, chosen, resume=resume)
        run, status = launch(config, nodes=chosen, resume=resume)
    if status == ExitCode.INTERRUPTED:
        raise KeyboardInterrupt
    if status != ExitCode.FINISHED:
        raise TrainingFailed(run, status)
    return Run(run)


def _load_values(
    run_file: SettingsSource | None, values: Mapping[str, object], places: Mapping[str, str]
) -> tuple[Config, Mapping[str, object]]:
    """Returns the settings of ``run_file`` with a program's ``values``, and these values with TOML's types."""
    overrides = as_settings(values)
    config = load_config(run_file, overrides, places)
    if registered := _registered_environment(config, overrides):
        overrides |= registered
        config = load_config(run_file, overrides, places)
    return config, overrides


def _registered_environment(config: Config, overrides: Mapping[str, object]) -> dict[str, object]:
    """Returns a pickled form of the environment of a run file or preset, if it needs this program's registrations."""
    if "environment.id" in overrides:
        return {}
    named = config.environment
    env_id = as_settings({"environment.id": named.id, "environment.args": named.args})["environment.id"]
    return {} if env_id == named.id else {"environment.id": env_id}


def _options_as_settings(options: Mapping[str, object]) -> dict[str, object]:
    """Renames keywords of ``train`` to dotted names of settings: ``lr`` to "algorithm.lr"."""
    if unknown := options.keys() - OPTIONS.keys():
        name = min(unknown)
        if hint := hint_for_option(name):
            advice = f"{hint} Any setting can be given as settings={{'section.field': value}}."
        else:
            advice = f"The options are {', '.join(OPTIONS)}."
        raise ConfigError(f"train(): unknown option {name!r}. {advice}")
    return {OPTIONS[name].setting: value for name, value in options.items()}


def _paths(one_or_several: AnyPath | Sequence[AnyPath]) -> list[Path]:
    if isinstance(one_or_several, str | os.PathLike):
        return [user_path(one_or_several)]
    return [user_path(path) for path in one_or_several]


def _overrides(
    env: Code | None,
    algorithm: Code | None,
    network: Code | None,
    env_args: Mapping[str, object] | None = None,
    controller: object = None,
    wrappers: Sequence[Code] | None = None,
) -> dict[str, object]:
    """Returns the arguments that are not None as settings, to replace those of a trained run."""
    given = {
        "environment.id": env,
        "algorithm.name": algorithm,
        "network.name": network,
        "environment.controller": controller,
        "environment.wrappers": wrappers,
    }
    replaced = {field: value for field, value in given.items() if value is not None}
    arguments = {f"environment.args.{name}": value for name, value in (env_args or {}).items()}
    forget_edited_files()
    return as_settings({**replaced, **arguments})
