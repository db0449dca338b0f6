"""The commands that use a trained run: ``eval``, ``plot``, ``video`` and ``export``."""

import shlex
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from zpala.cli.generated_options import last_values
from zpala.cli.parameters import Json, Trust, path_argument, path_option
from zpala.config.cli_options import PLAYING_CODE, parse_argument, parse_assignment, parse_value
from zpala.errors import ConfigError
from zpala.system.stdio import print_result
from zpala.system.tables_and_progress import progress

AGENT_HELP = "Run directory, a node's folder in it, one checkpoint, or RUN/best."

ChangedEnv = Annotated[
    str | None,
    typer.Option("--env", metavar="ID", help="Environment that replaces the run's, such as path/to/file.py:make."),
]
ChangedCode = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="SETTING=CODE",
        help="Other code that replaces the run's, such as network.name=mine.py:Net. Repeatable.",
    ),
]
ChangedEnvArgs = Annotated[
    list[str] | None,
    typer.Option("--env-arg", metavar="KEY=VALUE", help="Argument of the environment that differs from training."),
]
Checkpoint = Annotated[
    str | None,
    typer.Option(
        "--checkpoint",
        metavar="NAME",
        help="best: the model with the best evaluation during training; or a folder of "
        "RUN/nodes/*/checkpoints (default the newest).",
    ),
]
Controller = Annotated[
    str | None,
    typer.Option(
        "--controller",
        metavar="NAME",
        help="Compare with this controller instead of the run's: path/to/file.py:function, a class, "
        "a constant action such as 0 or [0,0.5], or none.",
    ),
]
Stochastic = Annotated[
    bool | None,
    typer.Option(
        "--stochastic/--greedy",
        help="Sample actions (Q-learning uses epsilon 0.05), or take the best one (default: the run's "
        "run.eval_stochastic).",
    ),
]
Unfinished = Annotated[
    bool,
    typer.Option("--unfinished", help="Also count a study's runs that have failed, were stopped or are still running."),
]
Axis = StrEnum("Axis", ["env_steps", "env_steps_per_node", "minutes"])


def evaluate(
    runs: Annotated[
        list[Path],
        path_argument(metavar="RUN", help=f"{AGENT_HELP} Or several of them, or the folder of a study."),
    ],
    out: Annotated[
        list[Path] | None,
        path_option(
            metavar="FILE",
            help="Write the table to FILE.csv, .md or .tex, or the figure to FILE.pdf, .png or .svg. Repeatable.",
        ),
    ] = None,
    episodes: Annotated[int, typer.Option(metavar="N", min=1, help="Episodes per agent.")] = 30,
    node: Annotated[str | None, typer.Option(metavar="NAME", help="Evaluate only this node.")] = None,
    all_nodes: Annotated[bool, typer.Option("--all-nodes", help="Also evaluate the agent of each node.")] = False,
    checkpoint: Checkpoint = None,
    env: ChangedEnv = None,
    code: ChangedCode = None,
    env_arg: ChangedEnvArgs = None,
    controller: Controller = None,
    stochastic: Stochastic = None,
    seed: Annotated[
        int,
        typer.Option(metavar="N", min=0, help="Seed of the episodes; they always differ from those of training."),
    ] = 0,
    device: Annotated[str, typer.Option(metavar="NAME", help="cpu, cuda or cuda:1.")] = "cpu",
    num_envs: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=16,
            help="Number of environments that run at once (default: as in training, at most 16).",
        ),
    ] = None,
    unfinished: Unfinished = False,
    fresh: Annotated[bool, typer.Option("--fresh", help="Play again instead of using stored evaluations.")] = False,
    as_json: Json = False,
    trust: Trust = False,
) -> None:
    """Evaluate the trained agent of a run, or all agents of a study.

    The agent has the average of the nodes' parameters, as in a video or an export. A controller plays
    the same episodes, and the last lines say whether the agent is better. A study, or several runs, get
    a table of games and variants: each game's mean with its standard error, the median and interquartile
    mean across games with bootstrap intervals, and the probability of improvement. Their evaluations are
    stored.
    """
    overrides = _overrides(env, code, env_arg, controller)
    with progress("loading PyTorch"):
        from zpala.results.evaluate import Evaluation, EvaluationOptions
        from zpala.results.report import evaluate_paths
        from zpala.results.stored_evaluations import Request
    options = EvaluationOptions(
        episodes, stochastic=stochastic, seed=seed, device=device, num_envs=num_envs, all_nodes=all_nodes
    )
    request = Request(options, node, checkpoint, overrides, trust)
    evaluation = evaluate_paths(runs, request, out=out or (), unfinished=unfinished, fresh=fresh)
    advice = [f"written: {file}" for file in out or ()]
    # zpala plot --episode can reproduce only the episodes of a single run.
    if (
        isinstance(evaluation, Evaluation)
        and evaluation.comparison is not None
        and len(runs) == 1
        and not node
        and checkpoint in (None, "best")
    ):
        words = [str(runs[0] / (checkpoint or "")), *(f"--env-arg={text}" for text in env_arg or ())]
        words += [f"--env={env}"] if env else []
        words += [f"--set={text}" for text in code or ()]
        words += [f"--controller={controller}"] if controller else []
        if stochastic is not None:
            words.append("--stochastic" if stochastic else "--greedy")
        words += ["--trust"] if trust else []
        advice = evaluation.comparison.next_steps(lambda name: shlex.join(["zpala", name, *words]))
    print_result(evaluation.json() if as_json else "\n".join([evaluation.table(), *advice]))


def plot(
    runs: Annotated[
        list[Path],
        path_argument(
            metavar="RUN", help="Studies, run directories, also of running ones, or CSV files of earlier plots."
        ),
    ],
    out: Annotated[
        Path | None, path_option(metavar="FILE", help="FILE.png, FILE.svg or FILE.pdf; the data go to FILE.csv.")
    ] = None,
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="TEXT", help="Label of a line; repeat it for each line.")
    ] = None,
    over: Annotated[
        Axis, typer.Option(metavar="AXIS", help="Horizontal axis: env_steps, env_steps_per_node or minutes.")
    ] = Axis.env_steps,
    metric: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Draw this instead of the training return, such as env/is_success."),
    ] = None,
    baseline: Annotated[
        float | None,
        typer.Option(
            metavar="VALUE",
            help="Draw a horizontal line at this value, such as a published return.",
        ),
    ] = None,
    sps: Annotated[bool, typer.Option("--sps", help="Also draw env_steps per second.")] = False,
    unfinished: Unfinished = False,
    episode: Annotated[
        bool, typer.Option("--episode", help="Draw one new episode of the agent and of the controller over time.")
    ] = False,
    show: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="With --episode: a quantity to draw, such as 'info.*', or A,B for one panel. Repeatable.",
        ),
    ] = None,
    seed: Annotated[
        int, typer.Option(metavar="N", min=0, max=2**31 - 1, help="With --episode: the seed of the scenario.")
    ] = 0,
    stochastic: Stochastic = None,
    controller: Controller = None,
    env: ChangedEnv = None,
    code: ChangedCode = None,
    env_arg: ChangedEnvArgs = None,
    trust: Trust = False,
) -> None:
    """Plot learning curves, or one episode.

    It prints the speed of every node. Runs that differ only in their seeds become one curve: their mean
    with its standard error. Several games get one panel each, and below them the median and interquartile
    mean across games with bootstrap intervals, and the probability of improvement.
    """
    if episode:
        if len(runs) > 1 or labels or metric or baseline is not None or sps:
            raise ConfigError("--episode draws one run, without --label, --metric, --baseline and --sps. Use --show.")
        with progress("loading PyTorch"):
            from zpala.results.episode_plot import draw_episode
            from zpala.runs.checkpoints import result_path
        out = out or result_path(runs[0], "episode.png")
        overrides = _overrides(env, code, env_arg, controller)
        print_result(
            draw_episode(
                runs[0], out, show=show or (), seed=seed, stochastic=stochastic, overrides=overrides, trust=trust
            )
        )
        return
    if env or code:
        raise ConfigError("--env and --set are for the plot of an episode. Add --episode.")
    if show or seed or controller or env_arg:
        raise ConfigError("--show, --seed, --controller and --env-arg are for the plot of an episode. Add --episode.")
    if stochastic is not None:
        raise ConfigError("--stochastic and --greedy are for the plot of an episode. Add --episode.")
    from zpala.results.plot import plot_runs

    print_result(
        plot_runs(
            runs,
            out=out,
            labels=labels or (),
            over=over.value,
            metric=metric,
            baseline=baseline,
            sps=sps,
            unfinished=unfinished,
        )
    )


def video(
    run: Annotated[Path, path_argument(metavar="RUN", help=AGENT_HELP)],
    out: Annotated[
        Path | None,
        path_option(metavar="FILE", help="FILE.mp4 or FILE.gif (default RUN/video.mp4, or beside the checkpoints)."),
    ] = None,
    episodes: Annotated[int, typer.Option(metavar="N", min=1, help="Number of episodes.")] = 1,
    seconds: Annotated[
        float, typer.Option(metavar="X", min=0.1, help="Longest duration in seconds; a GIF has at most 20 s.")
    ] = 60.0,
    seed: Annotated[int, typer.Option(metavar="N", min=0, help="Seed of the environment and of sampled actions.")] = 0,
    stochastic: Stochastic = None,
    checkpoint: Checkpoint = None,
    env: ChangedEnv = None,
    code: ChangedCode = None,
    env_arg: ChangedEnvArgs = None,
    trust: Trust = False,
) -> None:
    """Record a video of the trained agent, with its score."""
    overrides = _overrides(env, code, env_arg)
    with progress("loading PyTorch"):
        from zpala.results.video import record_video
        from zpala.runs.checkpoints import result_path
    print_result(
        record_video(
            run,
            out or result_path(run, "video.mp4"),
            episodes=episodes,
            checkpoint=checkpoint,
            seconds=seconds,
            seed=seed,
            stochastic=stochastic,
            overrides=overrides,
            trust=trust,
        )
    )


def export(
    run: Annotated[Path, path_argument(metavar="RUN", help=AGENT_HELP)],
    out: Annotated[
        Path | None, path_option(metavar="FILE.onnx", help="Default: RUN/policy.onnx, or beside the checkpoints.")
    ] = None,
    checkpoint: Checkpoint = None,
    env: ChangedEnv = None,
    code: ChangedCode = None,
    trust: Trust = False,
) -> None:
    """Write the trained policy as an ONNX file. It needs neither zpala nor PyTorch."""
    overrides = _overrides(env, code)
    with progress("exporting the policy"):
        from zpala.results.onnx_export import export as export_policy
        from zpala.runs.checkpoints import result_path

        out = out or result_path(run, "policy.onnx")
        summary = export_policy(run, out, checkpoint, overrides=overrides, trust=trust)
    print_result(summary)


def _overrides(
    env: str | None, code: list[str] | None, env_args: list[str] | None = None, controller: str | None = None
) -> dict[str, object]:
    """Converts ``--env``, ``--set``, ``--env-arg`` and ``--controller`` to settings that replace the trained run's."""
    given = [parse_assignment(text) for text in code or []]
    if others := sorted(dict(given).keys() - PLAYING_CODE):
        raise ConfigError(f"--set {others[0]}: a trained run takes only {', '.join(PLAYING_CODE)}.")
    given += [parse_argument("environment.args", text) for text in env_args or []]
    if env is not None:
        given.append(("environment.id", env))
    if controller is not None:
        given.append(("environment.controller", parse_value(controller)))
    return last_values(given)
