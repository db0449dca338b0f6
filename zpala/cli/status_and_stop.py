"""The commands that watch and stop nodes: ``status``, ``stop`` and ``dashboard``."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from zpala.cli.parameters import Json, path_argument, path_option
from zpala.errors import Error, ExitCode, RunDirectoryError
from zpala.system.stdio import print_error, print_result
from zpala.system.tables_and_progress import progress

KeyFile = Annotated[
    Path | None,
    path_option(
        "--key", metavar="FILE", help="File with the token or a secret key (default: ZPALA_TOKEN, or ~/.config/zpala)."
    ),
]
MoreRuns = Annotated[list[Path] | None, path_argument(metavar="RUN", help="Further runs, such as other seeds.")]


def status(
    peers: Annotated[
        Path | None,
        path_argument(
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="The file that lists the nodes, or a run directory, such as runs/latest. "
            "Without it, check this machine.",
        ),
    ] = None,
    more: MoreRuns = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 seconds until Ctrl-C.")] = False,
    key: KeyFile = None,
    as_json: Json = False,
) -> None:
    """Show the state of a run or a study, or check this machine.

    The exit status is 3 if a node doesn't answer or doesn't average with its peers.
    """
    if peers is None:
        if watch:
            raise typer.BadParameter(
                "name the HOSTS.txt or the run directory to watch, such as runs/latest.", param_hint="--watch"
            )
        with progress("checking this machine"):
            from zpala.diagnostics import machine_check

            findings = machine_check.examine()
        print_result(machine_check.as_json(findings) if as_json else machine_check.as_text(findings))
        if Path("runs/latest/hosts.txt").exists() and not as_json:
            print_result("\nzpala status runs/latest shows the nodes of the newest run.")
        return
    from zpala.cluster import status as cluster_status
    from zpala.runs.study import started_runs, unstarted_runs

    paths = [peers, *(more or ())]
    if not (watch or as_json):
        for run in (run for path in paths for run in unstarted_runs(path)):
            print_result(f"{run}: not started")
        if not any(map(started_runs, paths)):
            return
    peers, *more = _runs_in(peers, more)
    render = cluster_status.as_json if as_json else cluster_status.as_text
    if more and (watch or as_json):
        raise typer.BadParameter("it takes one run.", param_hint="--watch" if watch else "--json")
    if watch:
        cluster_status.watch(peers, key, render)
        return

    def show(run: Path) -> bool:
        with progress("asking the nodes"), closing(cluster_status.StatusPoller(run, key)) as nodes:
            reports = nodes.reports()
        print_result(render(reports))
        return not any(report.advice for report in reports)

    _exit_after_each(show, peers, more)


def stop(
    peers: Annotated[
        Path,
        path_argument(
            metavar="HOSTS.txt",
            envvar="ZPALA_PEERS",
            help="The file that lists the nodes, or a run directory, such as runs/latest.",
        ),
    ],
    more: MoreRuns = None,
    key: KeyFile = None,
) -> None:
    """Stop all nodes of a run or a study. Each node writes a checkpoint first.

    The exit status is 3 if a node may still be running, because it doesn't answer, refuses or
    hangs.
    """

    def stop_run(run: Path) -> bool:
        with progress("stopping the nodes"):
            from zpala.cluster import stop as cluster_stop

            results = cluster_stop.stop(run, key)
        print_result(cluster_stop.as_text(results))
        return all(result.ended for result in results)

    from zpala.runs.study import request_stop

    for path in [peers, *(more or ())]:
        request_stop(path)
    peers, *more = _runs_in(peers, more)
    _exit_after_each(stop_run, peers, more)


def _runs_in(first: Path, more: list[Path] | None) -> list[Path]:
    """Replaces each study among the paths by its runs that have started."""
    from zpala.runs.study import started_runs

    runs = [run for path in [first, *(more or ())] for run in started_runs(path)]
    if not runs:
        raise RunDirectoryError(f"{first}: no run of this study has started.")
    return runs


def _exit_after_each(act: Callable[[Path], bool], first: Path, more: list[Path] | None) -> NoReturn:
    """Calls ``act`` once for each run, also after an error, and exits with the first non-zero status."""
    runs: dict[Path, Path] = {}
    for run in [first, *(more or ())]:
        runs.setdefault(run.resolve(), run)  # runs/latest is a symbolic link to another run.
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


def dashboard(
    runs: Annotated[
        list[Path] | None,
        path_argument(metavar="RUN", help="Run directories, of running or finished runs (default runs/latest)."),
    ] = None,
    peers: Annotated[
        Path | None, path_option(metavar="HOSTS.txt", help="Show a run whose files are on other machines.")
    ] = None,
    key: KeyFile = None,
    port: Annotated[
        int, typer.Option(metavar="N", min=0, max=65_535, help="Port on this machine; 0: any free one.")
    ] = 8265,
) -> None:
    """Show learning curves, nodes and alerts on a web page.

    Only this machine can open the page.
    """
    from zpala.cluster.dashboard import serve

    if not runs and not peers:
        runs = [Path("runs/latest")]
    serve(_runs_in(runs[0], runs[1:]) if runs else [], peers=peers, key=key, port=port)
