"""The commands of ``zpala``, with their options and their help.

A command turns its options into settings and calls one function. It imports slow modules only when
it runs. The docstring of a command is its text in ``--help``.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from zpala.cli.error_handling import Command, Commands
from zpala.cli.generated_options import WRAPPER_HELP, with_few_settings, with_settings
from zpala.config.options_and_variables import parse_argument, parse_assignment, parse_value
from zpala.config.precedence import load_config
from zpala.config.toml_files import preset_names
from zpala.errors import ConfigError, Error, ExitCode
from zpala.runs.directory import Resume
from zpala.system.paths import user_path
from zpala.system.stdio import print_error, print_result
from zpala.version import __version__

app = typer.Typer(
    name="zpala",
    cls=Commands,
    help="Reinforcement learning on several machines: every node learns, and nodes average their "
    "models over the network.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
env_app = typer.Typer(cls=Commands, help="List and validate environments.", no_args_is_help=True)
config_app = typer.Typer(cls=Commands, help="Show settings and presets.", no_args_is_help=True)
keys_app = typer.Typer(
    cls=Commands,
    help="Create and show the keys that encrypt and authenticate connections.",
    no_args_is_help=True,
)
app.add_typer(env_app, name="env")
app.add_typer(config_app, name="config")
app.add_typer(keys_app, name="keys")

EPILOG = (
    "An option that sets one setting can also be given as an environment variable, "
    "ZPALA_<OPTION>: ZPALA_NUM_ENVS=8 for --num-envs 8. Precedence: command line, variable, run "
    "file, preset, default. A VALUE can be a number, true, none, [1, a] or {a = 1}. Everything "
    "else is a string. Quotes force a string: '\"12\"'."
)
BENCH_EPILOG = "The other settings of zpala node can be given too, for example --algorithm ppo."
SEEDS_MAX = 100
AGENT_HELP = "Run directory, a node's folder in it, one checkpoint, or RUN/best."

RunFile = Annotated[
    Path | None,
    typer.Argument(
        metavar="RUN.toml",
        help="Run file (TOML) with settings.",
        parser=user_path,
    ),
]
ChangedEnvArgs = Annotated[
    list[str] | None,
    typer.Option(
        "--env-arg",
        metavar="KEY=VALUE",
        help="Argument of the environment that differs from training.",
    ),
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
Trust = Annotated[
    bool,
    typer.Option(
        "--trust",
        help="Execute the code that the run names, even if you have not trained it on this "
        "machine.",
    ),
]
KeyFile = Annotated[
    Path | None,
    typer.Option("--key", metavar="FILE", help="Secret key file or folder.", parser=user_path),
]
MoreRuns = Annotated[
    list[Path] | None,
    typer.Argument(metavar="[RUN]...", help="Further runs, such as other seeds.", parser=user_path),
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Axis = Enum(
    "Axis",
    {"env_steps": "env_steps", "env_steps_per_node": "env_steps_per_node", "minutes": "minutes"},
)


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            help="Print the version and exit.",
            is_eager=True,
            callback=lambda value: _print_version() if value else None,
        ),
    ] = False,
) -> None:
    pass


@app.command(epilog=EPILOG)
@with_settings
def node(
    peers: Annotated[
        Path,
        typer.Option(
            "--peers",
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="File with one line for each node: '[name] host:port [key]'. "
            "Instead of a file, write dir:PATH to meet in a shared run directory, slurm: to do so "
            "in a Slurm job, or dns:NAME:PORT with --wait-for N.",
            parser=user_path,
        ),
    ],
    run_file: RunFile = None,
    resume: Annotated[
        Resume,
        typer.Option(
            "--resume",
            metavar="MODE",
            envvar="ZPALA_RESUME",
            help="unfinished: continue this node's last run with the same settings if it was "
            "stopped or killed. never: start a new run. auto: resume the newest checkpoint in "
            "--run-dir if there is one; must: fail if there is none.",
            rich_help_panel="Run",
        ),
    ] = Resume.UNFINISHED,
    *,
    overrides: dict[str, object],
) -> None:
    """Run one node of a cluster. Start the same command on every machine."""
    from zpala.runs.frozen import load_frozen_objects

    load_frozen_objects()
    settings = load_config(run_file, overrides, os.environ)
    from zpala.node.start import start_node

    raise typer.Exit(start_node(settings, peers=peers, resume=resume))


@app.command(epilog=EPILOG)
@with_settings
def launch(
    run_file: RunFile = None,
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes",
            "-n",
            metavar="N",
            min=1,
            max=256,
            help="Number of nodes on this machine, or of jobs with --slurm (default 4; with "
            "--resume as before).",
        ),
    ] = None,
    slurm: Annotated[
        str | None,
        typer.Option(
            "--slurm",
            metavar="OPTIONS",
            help="Submit one Slurm job for each node, with these options of sbatch, such as '-p "
            "cpu -c 16 -t 4:00:00'.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="With --slurm: prepare the run, and print the first job's script instead of "
            "submitting the jobs.",
        ),
    ] = False,
    seeds: Annotated[
        str | None,
        typer.Option(
            "--seeds",
            metavar="LIST",
            help="Make one run for each seed, such as 1-5 or 1,4,9: on Slurm side by side, "
            "elsewhere one after another.",
        ),
    ] = None,
    peers: Annotated[
        Path | None,
        typer.Option(
            "--peers",
            metavar="HOSTS.txt",
            help="Start one node for each line '[name] user@host:port' of this file, over ssh, and "
            "fetch the results.",
            parser=user_path,
        ),
    ] = None,
    python: Annotated[
        str | None,
        typer.Option(
            "--python",
            metavar="PATH",
            help="With --peers or --slurm: the Python that has zpala on the machines (default: the "
            "path of this one, else python3).",
        ),
    ] = None,
    setup: Annotated[
        str | None,
        typer.Option(
            "--setup",
            metavar="COMMAND",
            help="With --peers or --slurm: a shell command that prepares each machine, such as "
            "'module load sumo'.",
        ),
    ] = None,
    export: Annotated[
        list[str] | None,
        typer.Option(
            "--export",
            metavar="NAME",
            help="With --peers: pass on this environment variable, or set it with NAME=VALUE. "
            "Repeatable.",
        ),
    ] = None,
    data: Annotated[
        list[Path] | None,
        typer.Option(
            "--data",
            metavar="PATH",
            help="With --peers: a file or folder that the machines need besides your code. "
            "Repeatable.",
            parser=user_path,
        ),
    ] = None,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            help="With --peers or --slurm: return as soon as the nodes have been started or "
            "submitted.",
        ),
    ] = False,
    resume: Annotated[
        bool | None,
        typer.Option(
            "--resume/--no-resume",
            help="Resume the run whose run directory is given instead of RUN.toml; options "
            "change its settings. --no-resume starts a new run. By default the last run with the "
            "same settings continues, unless it has finished or is still running.",
        ),
    ] = None,
    verbose: Annotated[
        bool,
        typer.Option("--verbose", "-v", help="Show all columns and every log line of the nodes."),
    ] = False,
    trust: Trust = False,
    *,
    overrides: dict[str, object],
) -> None:
    """Train with several nodes: on this machine, or with --peers or --slurm on others."""
    from zpala.cluster.preload import preload_nodes
    from zpala.system.child_process import kill_fork_server
    from zpala.system.signals import end_on_signals
    from zpala.system.tables_and_progress import progress

    seed_list = None if seeds is None else _parse_seeds(seeds, overrides)
    # Until there are nodes to stop, these signals end the command at once. Ctrl-C is not among
    # them, because it has to restore the terminal.
    ending = (signal.SIGTERM, signal.SIGUSR1)
    end_on_signals(ending, before=kill_fork_server)
    # The fork server starts first, so that its slow imports run in parallel with those below.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ending)  # The handler needs its process id.
    preload_nodes()
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    with progress("loading PyTorch"):
        from zpala.cluster.launch import choose_nodes, launch_seeds
        from zpala.cluster.launch import launch as launch_nodes
        from zpala.cluster.plan import Machines
        from zpala.node.resume import resumed_launch
    default_nodes = 4
    if resume:
        settings, default_nodes = resumed_launch(run_file, overrides, os.environ, trust=trust)
    else:
        settings = load_config(run_file, overrides, os.environ)
    machines = Machines(
        peers, python, setup, tuple(export or ()), tuple(data or ()), detach, slurm, dry_run=dry_run
    )
    chosen = choose_nodes(
        nodes, machines, settings.run.directory if resume else None, default_nodes
    )
    if seed_list is not None:
        status = launch_seeds(settings, seed_list, nodes=chosen, resume=resume, verbose=verbose)
    else:
        status = launch_nodes(settings, nodes=chosen, resume=resume, verbose=verbose).status
    raise typer.Exit(status)


def _parse_seeds(text: str, overrides: dict[str, object]) -> list[int]:
    """Returns the seeds of a list such as "1-3,7", each once."""
    if "run.seed" in overrides:
        raise ConfigError("--seeds and --seed both set the seed. Leave out one of them.")
    seeds: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*([0-9]{1,9})(?:-([0-9]{1,9}))?\s*", part)
        span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
        if not 0 < len(span) <= SEEDS_MAX:
            raise ConfigError(f"--seeds {text}: write up to {SEEDS_MAX} seeds as 1-5 or 1,4,9.")
        seeds += span
    return list(dict.fromkeys(seeds))


@app.command("eval")
def evaluate(
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="RUN...",
            help=f"{AGENT_HELP} One per seed, or per machine if the run had several.",
            parser=user_path,
        ),
    ],
    episodes: Annotated[
        int, typer.Option("--episodes", metavar="N", min=1, help="Episodes per agent.")
    ] = 30,
    node: Annotated[
        str | None,
        typer.Option("--node", metavar="NAME", help="Evaluate only this node."),
    ] = None,
    checkpoint: Checkpoint = None,
    env_arg: ChangedEnvArgs = None,
    constant_action: Annotated[
        str | None,
        typer.Option(
            "--constant-action",
            metavar="ACTION",
            help="Also play with this action in every step, as a baseline: 0, or [0,0.5].",
        ),
    ] = None,
    stochastic: Annotated[
        bool,
        typer.Option(
            "--stochastic",
            help="Sample actions instead of taking the best one. Q-learning uses epsilon 0.05.",
        ),
    ] = False,
    seed: Annotated[
        int,
        typer.Option(
            "--seed",
            metavar="N",
            min=0,
            help="Seed of the environments; they always differ from those of training.",
        ),
    ] = 0,
    device: Annotated[
        str, typer.Option("--device", metavar="TEXT", help="cpu, cuda or cuda:1.")
    ] = "cpu",
    num_envs: Annotated[
        int | None,
        typer.Option(
            "--num-envs",
            metavar="N",
            min=1,
            max=16,
            help="Number of environments that run at once (default: as in training, at most 16).",
        ),
    ] = None,
    as_json: Json = False,
    trust: Trust = False,
) -> None:
    """Evaluate the trained agent of every node, and the average of their parameters.

    Runs that differ only in their seeds get one row each, and one for all of them.
    """
    from zpala.system.tables_and_progress import progress

    overrides = dict(parse_argument("environment.args", text) for text in env_arg or [])
    with progress("loading PyTorch"):
        from zpala.results.evaluate import evaluate_runs
    action: Any = None if constant_action is None else parse_value(constant_action)
    evaluation = evaluate_runs(
        runs,
        constant_action=action,
        episodes=episodes,
        node=node,
        checkpoint=checkpoint,
        overrides=overrides,
        stochastic=stochastic,
        seed=seed,
        device=device,
        num_envs=num_envs,
        trust=trust,
    )
    print_result(evaluation.json() if as_json else evaluation.table())


@app.command()
def plot(
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="RUN...",
            help="Run directories, also of running ones, or CSV files of earlier plots.",
            parser=user_path,
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="FILE",
            help="FILE.png or FILE.svg; the data go to FILE.csv.",
            parser=user_path,
        ),
    ] = None,
    labels: Annotated[
        list[str] | None,
        typer.Option("--label", metavar="TEXT", help="Label of a line; repeat it for each line."),
    ] = None,
    over: Annotated[
        Axis,
        typer.Option(
            "--over",
            metavar="AXIS",
            help="Horizontal axis: env_steps, env_steps_per_node or minutes.",
        ),
    ] = Axis.env_steps,
    metric: Annotated[
        str | None,
        typer.Option(
            "--metric",
            metavar="NAME",
            help="Draw this instead of the return, such as env/is_success.",
        ),
    ] = None,
    baseline: Annotated[
        float | None,
        typer.Option(
            "--baseline",
            metavar="VALUE",
            help="Draw a horizontal line at this value, such as the return that zpala eval "
            "--constant-action reports.",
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
        plot_runs(
            runs,
            out=out,
            labels=labels or (),
            over=over.value,
            metric=metric,
            baseline=baseline,
            sps=sps,
        )
    )


@app.command()
def video(
    run: Annotated[Path, typer.Argument(metavar="RUN", help=AGENT_HELP, parser=user_path)],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="FILE",
            help="FILE.mp4 or FILE.gif (default RUN/video.mp4, or beside the checkpoints).",
            parser=user_path,
        ),
    ] = None,
    episodes: Annotated[
        int, typer.Option("--episodes", metavar="N", min=1, help="Number of episodes.")
    ] = 1,
    seconds: Annotated[
        float,
        typer.Option(
            "--seconds",
            metavar="X",
            min=0.1,
            help="Longest duration in seconds; a GIF has at most 20 s.",
        ),
    ] = 60.0,
    seed: Annotated[
        int, typer.Option("--seed", metavar="N", min=0, help="Seed of the environment.")
    ] = 0,
    stochastic: Annotated[
        bool, typer.Option("--stochastic", help="Sample actions instead of taking the best one.")
    ] = False,
    checkpoint: Checkpoint = None,
    env_arg: ChangedEnvArgs = None,
    trust: Trust = False,
) -> None:
    """Record a video of the trained agent, with its score."""
    from zpala.system.tables_and_progress import progress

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


@app.command()
def export(
    run: Annotated[Path, typer.Argument(metavar="RUN", help=AGENT_HELP, parser=user_path)],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="FILE.onnx",
            help="Default: RUN/policy.onnx, or beside the checkpoints.",
            parser=user_path,
        ),
    ] = None,
    checkpoint: Checkpoint = None,
    trust: Trust = False,
) -> None:
    """Write the trained policy as an ONNX file, which needs neither zpala nor PyTorch."""
    from zpala.system.tables_and_progress import progress

    with progress("exporting the policy"):
        from zpala.results.export import export as export_policy
        from zpala.runs.checkpoints import result_path

        summary = export_policy(
            run, out or result_path(run, "policy.onnx"), checkpoint, trust=trust
        )
    print_result(summary)


@app.command()
def status(
    peers: Annotated[
        Path | None,
        typer.Argument(
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="The file that lists the nodes, or a run directory, such as runs/latest. "
            "Without it, check this machine.",
            parser=user_path,
        ),
    ] = None,
    more: MoreRuns = None,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh every 2 seconds until Ctrl-C.")
    ] = False,
    key: KeyFile = None,
    as_json: Json = False,
) -> None:
    """Show the state of all nodes of a run, with advice, or check this machine.

    The exit status is 3 if a node doesn't answer or doesn't average with its peers.
    """
    from zpala.system.tables_and_progress import progress

    if peers is None:
        if watch:
            raise typer.BadParameter(
                "name the HOSTS.txt or the run directory to watch, such as runs/latest.",
                param_hint="--watch",
            )
        with progress("checking this machine"):
            from zpala.diagnostics import machine

            findings = machine.examine()
        print_result(machine.as_json(findings) if as_json else machine.as_text(findings))
        if Path("runs/latest/hosts.txt").exists() and not as_json:
            print_result("\nzpala status runs/latest shows the nodes of the newest run.")
        return
    from zpala.cluster import status as cluster_status

    render = cluster_status.as_json if as_json else cluster_status.as_text
    if more and (watch or as_json):
        raise typer.BadParameter("it takes one run.", param_hint="--watch" if watch else "--json")
    if watch:
        cluster_status.watch(peers, key, render)
        return

    def show(run: Path) -> bool:
        with progress("asking the nodes"), closing(cluster_status.Nodes(run, key)) as nodes:
            reports = nodes.reports()
        print_result(render(reports))
        return not any(report.advice for report in reports)

    _exit_after_each(show, peers, more)


@app.command()
def stop(
    peers: Annotated[
        Path,
        typer.Argument(
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="The file that lists the nodes, or a run directory, such as runs/latest.",
            parser=user_path,
        ),
    ],
    more: MoreRuns = None,
    key: KeyFile = None,
) -> None:
    """Stop all nodes of a run. Each node writes a checkpoint first.

    The exit status is 3 if a node may still be running, because it doesn't answer, refuses or
    hangs.
    """
    from zpala.system.tables_and_progress import progress

    def stop_run(run: Path) -> bool:
        with progress("stopping the nodes"):
            from zpala.cluster import stop as cluster_stop

            results = cluster_stop.stop(run, key)
        print_result(cluster_stop.as_text(results))
        return all(result.ended for result in results)

    _exit_after_each(stop_run, peers, more)


def _exit_after_each(act: Callable[[Path], bool], first: Path, more: list[Path] | None) -> NoReturn:
    """Calls ``act`` once for each run, also after an error, and exits with the first bad status."""
    runs: dict[Path, Path] = {}
    for run in [first, *(more or ())]:
        runs.setdefault(run.resolve(), run)  # runs/latest is a second name of another run.
    statuses: list[int] = []
    for run in runs.values():
        if more:
            print_result(f"\n{run}")
        try:
            statuses.append(ExitCode.FINISHED if act(run) else ExitCode.NETWORK)
        except Error as error:
            if not more:
                raise
            print_error(f"zpala: {error}")
            statuses.append(error.exit_code)
    raise typer.Exit(next(filter(None, statuses), ExitCode.FINISHED))


@app.command()
def dashboard(
    runs: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="RUN...",
            help="Run directories, of running or finished runs (default runs/latest).",
            parser=user_path,
        ),
    ] = None,
    peers: Annotated[
        Path | None,
        typer.Option(
            "--peers",
            metavar="HOSTS.txt",
            help="Show a run whose files are on other machines.",
            parser=user_path,
        ),
    ] = None,
    key: KeyFile = None,
    port: Annotated[
        int,
        typer.Option(
            "--port", metavar="N", min=0, max=65_535, help="Port on this machine; 0: any free one."
        ),
    ] = 8265,
) -> None:
    """Show learning curves, the state of every node, and alerts on a web page.

    Only this machine can open the page.
    """
    from zpala.cluster.dashboard import serve

    if not runs and not peers:
        runs = [Path("runs/latest")]
    serve(runs or [], peers=peers, key=key, port=port)


@app.command(epilog=BENCH_EPILOG)
@with_few_settings
def bench(run_file: RunFile = None, as_json: Json = False, *, overrides: dict[str, object]) -> None:
    """Measure the speed of a node on this machine, and name what limits it.

    The measurement takes half a minute, or a few steps of a slow simulator.
    """
    settings = load_config(run_file, overrides, os.environ)
    from zpala.diagnostics.bench import bench as measure

    raise typer.Exit(measure(settings, as_json=as_json))


@env_app.command("list")
def env_list(
    word: Annotated[
        str,
        typer.Argument(metavar="WORD", help="Show only names that contain WORD."),
    ] = "",
    as_json: Json = False,
) -> None:
    """List the installed environments."""
    from zpala.diagnostics.environment_list import listing

    environments = listing(word)
    print_result(environments.json() if as_json else environments.text())


@env_app.command("check")
def env_check(
    name: Annotated[
        str,
        typer.Argument(
            metavar="ID", help="Gymnasium id, Atari id, module:factory or path/to/file.py:factory."
        ),
    ],
    env_arg: Annotated[
        list[str] | None,
        typer.Option(
            "--env-arg",
            metavar="KEY=VALUE",
            help="Keyword argument of the environment. Repeatable.",
        ),
    ] = None,
    wrapper: Annotated[
        list[str] | None,
        typer.Option("--wrapper", metavar="NAME", help=WRAPPER_HELP),
    ] = None,
    num_envs: Annotated[
        int,
        typer.Option(
            "--num-envs",
            metavar="N",
            min=1,
            max=65_536,
            help="Number of environments that step together.",
        ),
    ] = 8,
    steps: Annotated[
        int,
        typer.Option(
            "--steps", metavar="N", min=10, help="Number of random steps, over all environments."
        ),
    ] = 4_000,
    episode: Annotated[
        bool,
        typer.Option("--episode", help="Play a whole episode, or at most 100,000 steps."),
    ] = False,
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="environment.FIELD=VALUE",
            help="Any field of [environment]. Repeatable.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Step an environment with random actions, and report its problems.

    The report names wrappers that solve them. The exit status is 2 if zpala can't use the
    environment.
    """
    overrides: dict[str, object] = {"environment.id": name, "environment.num_envs": num_envs}
    if wrapper:
        overrides["environment.wrappers"] = wrapper
    overrides.update(parse_argument("environment.args", text) for text in env_arg or [])
    overrides.update(parse_assignment(text) for text in set_ or [])
    settings = load_config(None, overrides, os.environ).environment
    from zpala.diagnostics.environment_check import examine

    if as_json:
        examination = examine(settings, steps, episode=episode)
        print_result(examination.json())
    else:
        examination = examine(settings, steps, print_result, episode=episode)
    raise typer.Exit(ExitCode.FINISHED if examination.usable else ExitCode.USAGE)


@config_app.command("show", epilog=EPILOG)
@with_settings
def config_show(run_file: RunFile = None, *, overrides: dict[str, object]) -> None:
    """Print the settings of a run as a run file, after merging their sources.

    The output has all settings of the algorithm, but leaves out most other settings that no source
    has set.
    """
    print_result(load_config(run_file, overrides, os.environ).to_toml(everything=False).rstrip())


@config_app.command("presets")
def config_presets() -> None:
    """List the presets."""
    print_result("\n".join(preset_names()))


@keys_app.command("new")
def keys_new(
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            metavar="DIR",
            help="Folder for the secret key (default ~/.config/zpala).",
            parser=user_path,
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name",
            metavar="NAME",
            help="Name of the key file, NAME.key (default: this machine's name).",
        ),
    ] = None,
) -> None:
    """Create a key pair.

    The secret key goes into a private file, and the public key is printed for hosts.txt.
    """
    from zpala.cli.keys import create_key_pair

    public, explanation = create_key_pair(directory, name)
    print_result(public)
    print_error(explanation)


@keys_app.command("show")
def keys_show(
    location: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="Secret key file or folder (default ~/.config/zpala).",
            parser=user_path,
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Print the public keys that belong to your secret keys."""
    from zpala.cli.keys import list_public_keys

    print_result(list_public_keys(location, as_json=as_json))


# Every command gets the same help layout and error handling.
for _commands in (app, env_app, config_app, keys_app):
    for _command in _commands.registered_commands:
        _command.cls = Command


def main() -> NoReturn:
    """Runs the ``zpala`` command line in ``sys.argv``, and exits with the command's status."""
    app()
    sys.exit(ExitCode.FINISHED)


def _print_version() -> NoReturn:
    """Prints zpala's version, and exits with status 0."""
    print_result(f"zpala {__version__}")
    raise typer.Exit(ExitCode.FINISHED)
