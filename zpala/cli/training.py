"""The commands that train: ``node`` and ``launch``."""

import os
import re
import signal
from pathlib import Path
from typing import Annotated

import typer

from zpala.cli.generated_options import with_settings
from zpala.cli.parameters import RunFile, Trust, path_option
from zpala.config.precedence import load_config
from zpala.errors import ConfigError
from zpala.runs.directory import ResumeMode
from zpala.system.tables_and_progress import progress

SEEDS_MAX = 100


@with_settings()
def node(
    peers: Annotated[
        Path | None,
        path_option(
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="File with one line for each node: '[name] host:port'. "
            "Instead of a file, write dir:PATH to rendezvous in a shared run directory, or slurm: to do "
            "so in a Slurm job. Under torchrun, leave it out.",
        ),
    ] = None,
    run_file: RunFile = None,
    resume: Annotated[
        ResumeMode,
        typer.Option(
            metavar="MODE",
            envvar="ZPALA_RESUME",
            help="unfinished: continue this node's last run with the same settings if it was "
            "stopped or killed. never: start a new run. auto: resume the newest checkpoint in "
            "--run-dir if there is one.",
        ),
    ] = ResumeMode.UNFINISHED,
    *,
    overrides: dict[str, object],
) -> None:
    """Run one node. Start the same command on every machine.

    \b
    Examples:
      zpala node --peers hosts.txt --preset cartpole
      zpala node --peers hosts.txt --env my_env.py:make --algorithm ppo
    """
    if peers is None and "RANK" not in os.environ:
        raise ConfigError("name a hosts.txt with --peers, or start this command with torchrun.")
    from zpala.runs.code_snapshot import load_snapshot_objects

    load_snapshot_objects()
    from zpala.node.start import settings_of_node, start_node

    settings = settings_of_node(run_file, overrides, peers, resume)
    raise typer.Exit(start_node(settings, peers=peers, resume=resume))


@with_settings()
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
            help="Number of nodes on this machine or on Ray, or of jobs with --slurm (default: planned for this "
            "machine or Ray, or 4 on Slurm; a resumed run keeps its number).",
        ),
    ] = None,
    slurm: Annotated[
        str | None,
        typer.Option(
            metavar="OPTIONS",
            help="Submit one Slurm job for each node, with these options of sbatch, such as '-p cpu -c 16 -t 4:00:00'.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Print the plan for this machine or Ray, and start nothing. With --peers: check the file, and log in "
            "to its machines. With --slurm: prepare the run, and print the first job's script instead of "
            "submitting the jobs.",
        ),
    ] = False,
    ray: Annotated[
        bool, typer.Option("--ray", help="Start the nodes on a running Ray cluster, and fetch the results.")
    ] = False,
    cpus: Annotated[
        int | None, typer.Option(metavar="N", help="With --ray: the number of CPUs for each node (default 1).")
    ] = None,
    gpus: Annotated[
        float | None,
        typer.Option(
            metavar="SHARE",
            help="With --ray: each node's share of a GPU, such as 1 or 0.25 (default 0, or 1 with --device cuda).",
        ),
    ] = None,
    seeds: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Make one run for each seed, such as 1-5 or 1,4,9: on Slurm side by side, "
            "elsewhere one after another.",
        ),
    ] = None,
    peers: Annotated[
        Path | None,
        path_option(
            metavar="HOSTS.txt",
            help="Start one node for each line '[name] user@host:port' of this file, over ssh, and fetch the results.",
        ),
    ] = None,
    python: Annotated[
        str | None,
        typer.Option(
            metavar="COMMAND",
            help="With --peers or --slurm: the Python that has zpala on the machines, as a path or a command such as "
            "'apptainer exec zpala.sif python' (default: the path of this one, else python3).",
        ),
    ] = None,
    setup: Annotated[
        str | None,
        typer.Option(
            metavar="COMMAND",
            help="With other machines: a shell command that prepares each machine, such as 'module load sumo'.",
        ),
    ] = None,
    export: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="With other machines: pass on this environment variable, or set it with NAME=VALUE. Repeatable.",
        ),
    ] = None,
    data: Annotated[
        list[Path] | None,
        path_option(
            metavar="PATH",
            help="With --peers or --ray: a file or folder that the machines need besides your code. Repeatable.",
        ),
    ] = None,
    no_preflight: Annotated[
        bool,
        typer.Option(
            "--no-preflight",
            help="With other machines: skip the preflight check, if the environment can't run on this machine.",
        ),
    ] = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", help="With --peers or --slurm: return as soon as the nodes have been started or submitted."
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
        bool, typer.Option("--verbose", "-v", help="Show all columns and every log line of the nodes.")
    ] = False,
    trust: Trust = False,
    *,
    overrides: dict[str, object],
) -> None:
    """Train on this machine, over ssh, on Slurm or on Ray.

    \b
    Examples:
      zpala launch --env CartPole-v1 --algorithm ppo -n 2 --target-return 475
      zpala launch --env my_env.py:make --peers hosts.txt
    """
    from zpala.cluster.fork_server_preload import preload_nodes
    from zpala.system.child_process import kill_fork_server
    from zpala.system.signals import end_on_signals

    seed_list = None if seeds is None else _parse_seeds(seeds, overrides)
    # Until there are nodes to stop, these signals end the command at once. Ctrl-C is not among
    # them, because it has to restore the terminal.
    stop_signals = (signal.SIGTERM, signal.SIGUSR1)
    end_on_signals(stop_signals, before=kill_fork_server)
    if slurm is not None and not (dry_run or resume):
        from zpala.cluster.slurm.submission import refuse_early

        refuse_early(slurm)
    # The fork server starts first, so that its slow imports run in parallel with those below.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)  # The handler needs the server's pid.
    # The fork server is started here only if this process runs the preflight check.
    if not no_preflight and (slurm is None or not (python or setup or export)):
        preload_nodes()
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    with progress("loading PyTorch"):
        from zpala.cluster.launch import choose_nodes, launch_seeds, print_plan, settings_of_launch
        from zpala.cluster.launch import launch as launch_nodes
        from zpala.cluster.plan import RemoteOptions
        from zpala.node.setup.run_choice import resumed_launch
    earlier_nodes = None
    if resume:
        settings, earlier_nodes = resumed_launch(run_file, overrides, trust=trust)
    else:
        settings = load_config(run_file, overrides)
    machines = RemoteOptions(
        peers,
        python,
        setup,
        tuple(export or ()),
        tuple(data or ()),
        detach,
        slurm,
        dry_run=dry_run,
        no_preflight=no_preflight,
        ray=ray,
        cpus=cpus,
        gpus=gpus,
    )
    chosen = choose_nodes(nodes, machines, settings.run.directory if resume else None, earlier_nodes)
    if not resume:
        settings = settings_of_launch(settings, run_file, overrides, chosen, resume=resume, seeds=seed_list or ())
    if dry_run and not (isinstance(chosen, RemoteOptions) and chosen.jobs):
        print_plan(settings, nodes=chosen, resume=resume)
        return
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
        if not 0 < len(span) <= SEEDS_MAX or len({*seeds, *span}) > SEEDS_MAX:
            raise ConfigError(f"--seeds {text}: write up to {SEEDS_MAX} seeds as 1-5 or 1,4,9.")
        seeds += span
    return list(dict.fromkeys(seeds))
