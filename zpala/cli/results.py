"""The commands that use a trained run: ``eval``, ``plot``, ``video`` and ``export``."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from zpala.cli.parameters import Json, Trust, path_argument, path_option
from zpala.config.options import parse_argument, parse_value
from zpala.system.stdio import print_result
from zpala.system.tables_and_progress import progress

AGENT_HELP = "Run directory, a node's folder in it, one checkpoint, or RUN/best."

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
Axis = StrEnum("Axis", ["env_steps", "env_steps_per_node", "minutes"])


def evaluate(
    runs: Annotated[
        list[Path],
        path_argument(metavar="RUN", help=f"{AGENT_HELP} One per seed, or per machine if the run had several."),
    ],
    episodes: Annotated[int, typer.Option(metavar="N", min=1, help="Episodes per agent.")] = 30,
    node: Annotated[str | None, typer.Option(metavar="NAME", help="Evaluate only this node.")] = None,
    checkpoint: Checkpoint = None,
    env_arg: ChangedEnvArgs = None,
    constant_action: Annotated[
        str | None,
        typer.Option(metavar="ACTION", help="Also play with this action in every step, as a baseline: 0, or [0,0.5]."),
    ] = None,
    stochastic: Annotated[
        bool,
        typer.Option(
            "--stochastic", help="Sample actions instead of taking the best one. Q-learning uses epsilon 0.05."
        ),
    ] = False,
    seed: Annotated[
        int,
        typer.Option(metavar="N", min=0, help="Seed of the environments; they always differ from those of training."),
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
    as_json: Json = False,
    trust: Trust = False,
) -> None:
    """Evaluate the trained agents of a run.

    The agent of every node plays, and so does the average of their parameters. Runs that differ
    only in their seeds get one row each, and one for all of them.
    """
    overrides = dict(parse_argument("environment.args", text) for text in env_arg or [])
    with progress("loading PyTorch"):
        from zpala.results.evaluate import PlayOptions, evaluate_runs
    action: Any = None if constant_action is None else parse_value(constant_action)
    evaluation = evaluate_runs(
        runs,
        PlayOptions(episodes, stochastic=stochastic, seed=seed, device=device, num_envs=num_envs),
        constant_action=action,
        node=node,
        checkpoint=checkpoint,
        overrides=overrides,
        trust=trust,
    )
    print_result(evaluation.json() if as_json else evaluation.table())


def plot(
    runs: Annotated[
        list[Path],
        path_argument(metavar="RUN", help="Run directories, also of running ones, or CSV files of earlier plots."),
    ],
    out: Annotated[
        Path | None, path_option(metavar="FILE", help="FILE.png or FILE.svg; the data go to FILE.csv.")
    ] = None,
    labels: Annotated[
        list[str] | None, typer.Option("--label", metavar="TEXT", help="Label of a line; repeat it for each line.")
    ] = None,
    over: Annotated[
        Axis, typer.Option(metavar="AXIS", help="Horizontal axis: env_steps, env_steps_per_node or minutes.")
    ] = Axis.env_steps,
    metric: Annotated[
        str | None, typer.Option(metavar="NAME", help="Draw this instead of the return, such as env/is_success.")
    ] = None,
    baseline: Annotated[
        float | None,
        typer.Option(
            metavar="VALUE",
            help="Draw a horizontal line at this value, such as the return that zpala eval --constant-action reports.",
        ),
    ] = None,
    sps: Annotated[bool, typer.Option("--sps", help="Also draw env_steps per second.")] = False,
) -> None:
    """Plot learning curves, and print the speed of every node.

    Runs that differ only in their seeds become one curve: their interquartile mean with its 95 %
    bootstrap interval.
    """
    from zpala.results.plot import plot_runs

    print_result(
        plot_runs(runs, out=out, labels=labels or (), over=over.value, metric=metric, baseline=baseline, sps=sps)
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
    seed: Annotated[int, typer.Option(metavar="N", min=0, help="Seed of the environment.")] = 0,
    stochastic: Annotated[
        bool, typer.Option("--stochastic", help="Sample actions instead of taking the best one.")
    ] = False,
    checkpoint: Checkpoint = None,
    env_arg: ChangedEnvArgs = None,
    trust: Trust = False,
) -> None:
    """Record a video of the trained agent, with its score."""
    overrides = dict(parse_argument("environment.args", text) for text in env_arg or [])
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
    trust: Trust = False,
) -> None:
    """Write the trained policy as an ONNX file. It needs neither zpala nor PyTorch."""
    with progress("exporting the policy"):
        from zpala.results.export import export as export_policy
        from zpala.runs.checkpoints import result_path

        summary = export_policy(run, out or result_path(run, "policy.onnx"), checkpoint, trust=trust)
    print_result(summary)
