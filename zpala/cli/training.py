"""The commands that train: ``node`` and ``launch``."""

import os
import shlex
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from zpala.cli.generated_options import with_settings
from zpala.cli.parameters import RunFile, Trust, path_option
from zpala.cli.variants import parse_variants
from zpala.config.precedence import load_config
from zpala.config.settings_source import SettingsSource
from zpala.config.study import STUDY_FILE, Study, find_study
from zpala.config.toml_files import file_source
from zpala.errors import ConfigError
from zpala.runs.directory import ResumeMode
from zpala.system.tables_and_progress import progress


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
            help="Number of nodes of a run (default: planned, or 4 on Slurm; a resumed run keeps its number).",
        ),
    ] = None,
    slurm: Annotated[
        str | None,
        typer.Option(
            metavar="OPTIONS",
            help="Submit a job for each node, with options of sbatch such as '-c 16'.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Print the plan for this machine or Ray, and start nothing. With --peers: check the file, and log in "
            "to its machines. With --slurm: prepare the run, and print the first job's script instead of "
            "submitting the jobs. For a study: list its runs.",
        ),
    ] = False,
    ray: Annotated[bool, typer.Option("--ray", help="Start the nodes on a running Ray cluster.")] = False,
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
    envs: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="A study's environments, such as pong,boxing."),
    ] = None,
    seeds: Annotated[str | None, typer.Option(metavar="LIST", help="A study's seeds, such as 1-5 or 1,4,9.")] = None,
    variants: Annotated[
        list[str] | None,
        typer.Option(
            "--variant",
            metavar="NAME=OPTIONS",
            help="A study's variant, such as baseline or low='--lr 1e-4'. Repeatable.",
        ),
    ] = None,
    parallel: Annotated[
        int | None,
        typer.Option(metavar="N", help="Number of a study's runs that train here at a time (default: planned)."),
    ] = None,
    peers: Annotated[
        Path | None,
        path_option(
            metavar="HOSTS.txt",
            help="Start a node over ssh for each line '[name] user@host:port'.",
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
            help="Resume the run directory given as RUN.toml; options change its settings. --no-resume starts a new "
            "run. By default, an unfinished run with the same settings continues.",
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
      zpala launch --envs pong,boxing --seeds 1-3
    """
    from zpala.cluster.fork_server_preload import preload_nodes
    from zpala.system.child_process import kill_fork_server
    from zpala.system.signals import end_on_signals

    tables = parse_variants(variants or ())
    given = {"envs": envs, "seeds": seeds, "variants": tables or None, "parallel": parallel, "nodes": nodes}
    options = {"envs": "--envs", "seeds": "--seeds", "variants": "--variant", "parallel": "--parallel", "nodes": "-n"}
    options |= {f"variants.{name}": f"--variant {name}" for name in tables}
    source = None
    if run_file is not None and (run_file / STUDY_FILE).exists():
        from zpala.cluster.study.stored import study_in

        study: Study | None = study_in(run_file, overrides, SettingsSource("", given, options), trust=trust)
    else:
        source = None if resume or run_file is None else file_source(run_file)
        study = find_study(source, overrides, SettingsSource("", given, options))
    if study is not None and study.run_file == source and not (envs or variants):
        study = replace(study, name="")  # Commands that differ in their settings must not share a folder.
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
        from zpala.cluster.launch import choose_nodes, print_plan, settings_of_launch
        from zpala.cluster.launch import launch as launch_nodes
        from zpala.cluster.plan import RemoteOptions
        from zpala.cluster.study.launch import launch_study
        from zpala.node.setup.run_choice import resumed_launch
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
    if study is not None:
        repeat = _repeated_command(has_secret=bool(setup) or any("=" in variable for variable in export or ()))
        raise typer.Exit(launch_study(study, machines, resume=resume, verbose=verbose, repeat=repeat).status)
    earlier_nodes = None
    if resume:
        settings, earlier_nodes = resumed_launch(run_file, overrides, trust=trust)
    else:
        settings = load_config(source, overrides)
    chosen = choose_nodes(nodes, machines, settings.run.directory if resume else None, earlier_nodes)
    if not resume:
        settings = settings_of_launch(settings, chosen, resume=resume)
    if dry_run and not (isinstance(chosen, RemoteOptions) and chosen.jobs):
        print_plan(settings, nodes=chosen, resume=resume)
        return
    raise typer.Exit(launch_nodes(settings, nodes=chosen, resume=resume, verbose=verbose).status)


def _repeated_command(*, has_secret: bool) -> str:
    """Returns the command line that continues a study, unless one of its options may have a secret."""
    from zpala.node.reporting.next_commands import zpala_executable

    if has_secret:
        return "repeat your command, without --no-resume"
    return (
        f"{zpala_executable()} {shlex.join(word for word in sys.argv[1:] if word not in ('--no-resume', '--detach'))}"
    )
