"""``zpala launch``: checks a run, chooses its directory, and hands its nodes to the reconciler.

The nodes of ``-n`` are children of this process; see ``local_backend``. The nodes of ``--peers`` run on
the machines of a hosts.txt, and outlive this process; see ``zpala.cluster.remote``. Those of
``--slurm`` are jobs; see ``zpala.cluster.slurm``. Ray places those of ``--ray``; see ``zpala.cluster.ray``.
"""

from __future__ import annotations

import copy
import itertools
import logging
import os
import shlex
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from zpala.cluster.action_executor import NodeActionExecutor
from zpala.cluster.control_loop import ControlLoop, signals
from zpala.cluster.env_preflight import (
    EnvPreflightReport,
    Findings,
    preflight_as_job,
    preflight_here,
    skipped_preflight,
)
from zpala.cluster.fork_server_preload import preload_nodes
from zpala.cluster.launch_display import RunProgressDisplay
from zpala.cluster.local_backend import LocalBackend
from zpala.cluster.local_planner import LocalPlanner, nodes_on_ray
from zpala.cluster.plan import (
    LaunchPlan,
    RemoteOptions,
    discard_plan,
    exported,
    find_plan,
    is_on_machines,
    load_plan,
    new_plan,
)
from zpala.cluster.ray.backend import unplaced_hosts
from zpala.cluster.ray.connection import connect
from zpala.cluster.ray_launch import RayLaunch, lasting_path
from zpala.cluster.reconciler import DesiredState, Goal, ObservedNodeStatus
from zpala.cluster.remote.connection import with_real_address
from zpala.cluster.remote.upload_bundle import data_files
from zpala.cluster.slurm.commands import SlurmClient
from zpala.cluster.slurm.submission import JobLimitReached, check_run_path, release_all, sbatch_options
from zpala.cluster.slurm_launch import SlurmLaunch
from zpala.cluster.ssh_launch import SshLaunch, check_logins
from zpala.cluster.timeouts import stop_limit_s
from zpala.config.budgets import describe_budget
from zpala.config.sections import Config
from zpala.config.study import NODES_MAX
from zpala.config.task_preset import describe_preset, with_task_preset
from zpala.errors import ConfigError, Error, ExitCode, RunDirectoryError
from zpala.gossip.hosts import Host, parse_hosts
from zpala.node.setup.earlier_runs import Command, with_earlier_runs
from zpala.node.setup.ignored_settings import advice_on_algorithm
from zpala.node.setup.plan_messages import PLAN_PREFIX
from zpala.node.setup.run_choice import Invocation, choose_run, earlier_launch, has_finished, origin_of_launch
from zpala.node.start import check_wandb
from zpala.runs import code_snapshot
from zpala.runs.code_trust import note_as_trusted
from zpala.runs.directory import (
    RUNS,
    STOP_REQUEST,
    UNFETCHED,
    LaunchInfo,
    LaunchMethod,
    ResumeMode,
    lock,
    read_facts,
    reserve_run,
    write_facts,
    write_run_files,
    writing,
)
from zpala.runs.manifest import DataFile, Manifest, make_manifest
from zpala.runs.rendezvous import facts_of, hosts_of, new_facts, written_by_owner
from zpala.system.signals import exit_status_after, signal_name
from zpala.system.stdio import own_stdout, print_result
from zpala.system.tables_and_progress import progress
from zpala.transport.peers_option import read_hosts
from zpala.transport.rank_claim import reserved_ports
from zpala.transport.topology_files import load_topology

if TYPE_CHECKING:
    from zpala.environments.stepping.preflight import PreflightResult

_RESUME = {None: ResumeMode.UNFINISHED, True: ResumeMode.AUTO, False: ResumeMode.NEVER}
SLURM_JOBS = 4  # the default of -n on Slurm, where no resources are known before the jobs start

_log = logging.getLogger(__name__)


class LaunchResult(NamedTuple):
    """The run directory, and the exit status: that of the first node that failed, that of a signal, or 0."""

    run: Path
    status: int


class StudyLink(NamedTuple):
    """The parts of a launch that a study replaces for each of its runs."""

    open_display: Callable[[Path, list[str]], RunProgressDisplay]  # It gets the run directory and the nodes' names.
    received: list[int]  # the signals that the study has received
    variables: Mapping[str, str]  # These environment variables give local nodes their share of the machine.


def choose_nodes(
    nodes: int | None, machines: RemoteOptions, resumed: Path | None, earlier_nodes: int | None = None
) -> int | RemoteOptions | None:
    """Returns the options ``machines`` if the run uses other machines, or else the number of local nodes, if given.

    ``nodes`` is the option -n. ``resumed`` is the directory of the run to resume, which has ``earlier_nodes`` nodes.
    Raises ConfigError if options for different kinds of machines are mixed.
    """
    if nodes is not None and not (type(nodes) is int and 1 <= nodes <= NODES_MAX):
        raise ConfigError(f"-n (in Python, nodes) is {nodes!r}. Give an integer from 1 to {NODES_MAX}.")
    if machines.ray or (resumed is not None and read_facts(resumed).launcher is LaunchMethod.RAY):
        _check_ray_options(machines)
        return replace(machines, ray=True, actors=nodes or earlier_nodes or 0)
    if machines.cpus is not None or machines.gpus is not None:
        raise ConfigError("--cpus and --gpus are the resources of each node on Ray. Add --ray, or leave them out.")
    if machines.slurm is not None or (resumed is not None and facts_of(resumed) is not None):
        if machines.peers is not None or machines.data:
            raise ConfigError(
                "--peers and --data are for machines that are reached over ssh. Slurm's jobs find "
                "each other and your data on the shared disk: leave these options out."
            )
        sbatch_options(machines.slurm or "")
        return replace(machines, jobs=nodes or earlier_nodes or SLURM_JOBS)
    if machines.peers is not None or (resumed is not None and is_on_machines(resumed)):
        if nodes is not None:
            raise ConfigError(
                "-n (in Python, nodes): this run has one node for each line of its hosts.txt. Leave out the number."
            )
        return machines
    if machines != RemoteOptions(dry_run=machines.dry_run):
        raise ConfigError(
            "--python, --setup, --export, --data, --no-preflight and --detach are for nodes on other machines. "
            "Name those with --peers hosts.txt, or use --slurm or --ray."
        )
    return nodes or earlier_nodes


def _check_ray_options(machines: RemoteOptions) -> None:
    if machines.peers is not None or machines.slurm is not None or machines.python:
        raise ConfigError(
            "Ray chooses the machines and the Python of this run. Leave out --peers, --slurm and --python."
        )
    if machines.detach:
        raise ConfigError("--detach: on Ray, the nodes stop with this command. Use ray job submit --no-wait instead.")
    if machines.cpus is not None and not (type(machines.cpus) is int and machines.cpus >= 1):
        raise ConfigError(f"--cpus {machines.cpus!r}: give the number of CPUs for each node, an integer from 1.")
    if machines.gpus is not None and not (type(machines.gpus) in (int, float) and 0 <= machines.gpus <= 1):
        raise ConfigError(f"--gpus {machines.gpus!r}: a node uses at most one GPU. Give 0, 1, or a share such as 0.25.")


def settings_of_launch(
    config: Config, nodes: int | RemoteOptions | None, *, resume: bool | None, seeds: Sequence[int] | None = None
) -> Config:
    """Returns ``config`` with the settings that it takes from the run that it continues or starts from.

    Only a study has ``seeds``. It may continue the numbered run of any of them.
    """
    if not isinstance(nodes, RemoteOptions):
        launcher = LaunchMethod.LOCAL
    elif nodes.jobs:
        launcher = LaunchMethod.SLURM
    else:
        launcher = LaunchMethod.RAY if nodes.ray else LaunchMethod.SSH
    count = (nodes.actors or None) if isinstance(nodes, RemoteOptions) else nodes
    return with_earlier_runs(config, Command(launcher, origin_of_launch(launcher), count, seeds, resume is not False))


def launch(
    config: Config, *, nodes: int | RemoteOptions | None, resume: bool | None = None, verbose: bool = False
) -> LaunchResult:
    """Starts the nodes of a run, shows their progress, and waits until all have ended.

    It raises ``Error`` only before any node trains. A later failure shows in the exit status.

    Args:
        nodes: The number of nodes on this machine, or the machines that run one each. With None, a new run gets
            the nodes of ``plan_machine``.
        resume: True resumes the run in ``config.run.directory``, and additional nodes join it.
            False starts a new run. None resumes the last run with the same settings if it is
            unfinished (see ``zpala.node.setup.run_choice``), and otherwise starts a new one.
    """
    launcher = Launcher(config, nodes, resume, verbose)
    if not launcher.is_on_slurm:
        return launcher.run()
    received: list[int] = []
    with submitted_to_slurm([launcher], received) as (jobs,):
        if not launcher.machines.dry_run:
            return LaunchResult(jobs.run, jobs.watch(received))
        jobs.display.tell(
            *jobs.script(0).splitlines(),
            f"# This is the first of {launcher.machines.jobs} job(s) for {jobs.run}. None was "
            "submitted; repeat the command without --dry-run.",
        )
        return LaunchResult(jobs.run, ExitCode.FINISHED)


def print_plan(config: Config, *, nodes: int | RemoteOptions | None, resume: bool | None) -> None:
    """Prints how ``launch`` would use this machine, Ray or those of hosts.txt. It checks them, but creates no run."""
    launcher = Launcher(config, nodes, resume, verbose=False)
    print_result(f"{launcher.config.algorithm.label} for {describe_budget(launcher.config.run.budget)}")
    if isinstance(nodes, RemoteOptions) and not nodes.ray:
        launcher.check_hosts()
        return
    count = launcher.count_nodes()
    if isinstance(nodes, RemoteOptions):
        print_result(
            f"{PLAN_PREFIX}{count} node(s) on Ray{describe_preset(launcher.config, launcher.manifest.task_preset)}"
        )
        return
    for line in launcher.planner.describe(count):
        print_result(line)


class Launcher:
    """Runs the preflight check of ``config``, and launches its run. The seeds of a study share that check.

    Attributes:
        config: The run's settings, with the preset that its task chooses.
        facts: The findings of the preflight check, as lines for the user.
        planner: The planner of this machine. Only a local run has one.
    """

    def __init__(
        self,
        config: Config,
        nodes: int | RemoteOptions | None,
        resume: bool | None,
        verbose: bool,
        *,
        study: Findings | None = None,
    ) -> None:
        self._resume = resume
        self._verbose = verbose
        self._is_in_study = study is not None
        self._known = study or Findings()
        self._link: StudyLink | None = None
        self.machines = machines = nodes if isinstance(nodes, RemoteOptions) else RemoteOptions()
        self._is_local = not isinstance(nodes, RemoteOptions)
        self._given_nodes = nodes if isinstance(nodes, int) else machines.actors
        self.is_on_slurm = machines.jobs > 0
        exported(machines.export)
        _check_node_settings(config, is_local=self._is_local)
        self._hosts: Sequence[Host] = ()  # ``run`` sets them for local nodes and on Ray.
        if self._is_local:
            check_wandb(config)
        elif self.is_on_slurm:
            check_wandb(config)
            check_run_path(config.run.directory or RUNS)
            if not machines.dry_run:
                SlurmClient.of_this_shell().call("sbatch", "--version")
            self._hosts = hosts_of((), machines.jobs)
        else:
            if machines.ray:
                with progress("connecting to Ray"):
                    connect()
            self._hosts, self.machines = _hosts_and_data(machines, config, resume)
        given_nodes = len(self._hosts) or self._given_nodes
        load_topology(config.gossip.topology, given_nodes or 1, or_more=not given_nodes)
        with progress("trying the environment and the network"), _noting_warnings(self._known.warnings):
            self._preflight, self._findings = self._try(config)
        self.config = config = with_task_preset(config, self._findings.manifest.task_preset)
        if self._is_local and self._preflight is not None:
            self.planner: LocalPlanner = LocalPlanner(config, self._preflight, self._known)
        note_as_trusted(self._findings.manifest)  # So later commands load the run without --trust.
        self.facts = [*self._findings.facts, *advice_on_algorithm(config, self._findings.option)]
        self._data: dict[str, DataFile] = {}
        if self.machines.data:
            with progress("reading the files of --data"):
                self._data, amount = data_files(self.machines.data)
            self.facts.append(amount)
        self._nodes_on_ray = 0  # It is planned once, because a study's runs change the cluster's free resources.
        if machines.ray and not machines.actors:
            plan = self._launch_plan(config)
            self._nodes_on_ray = nodes_on_ray(config, self._preflight, plan.cpus, plan.gpus)

    @property
    def manifest(self) -> Manifest:
        """The manifest of the preflight check, which has the user's code as it was then."""
        return self._findings.manifest.model_copy(update={"data": self._data})

    def for_run(self, seed: int, directory: Path | None, nodes: int = 0, link: StudyLink | None = None) -> Launcher:
        """Returns a launcher for one run of a study. ``nodes`` replaces the number that the plan would choose."""
        launcher = copy.copy(self)
        launcher.config = self.config.with_run(seed=seed, directory=directory)
        launcher._given_nodes = self._given_nodes or nodes  # noqa: SLF001  # It has the same class.
        launcher._link = link  # noqa: SLF001
        return launcher

    def _launch_plan(self, config: Config) -> LaunchPlan:
        """Returns an unsaved launch plan with this command's options, over those of the run that it names."""
        run = config.run.directory
        plan = (find_plan(run) if run is not None else None) or new_plan(Path(), remote=True)
        plan.take_options(self.machines)
        return plan

    def _try(self, config: Config) -> tuple[PreflightResult | None, EnvPreflightReport]:
        """Runs the preflight check. It has no ``PreflightResult`` if it is skipped, or runs in another process."""
        resume = _RESUME[self._resume]
        if self._is_local:
            preload_nodes()  # The fork server imports PyTorch while the settings are checked.
            return preflight_here(config, resume, self._given_nodes or 1, self._known)
        plan = self._launch_plan(config)
        if plan.no_preflight:
            return None, skipped_preflight(config)
        if self.is_on_slurm and (plan.setup or plan.python or plan.variables):
            return None, preflight_as_job(config, resume, plan)
        preload_nodes()
        return preflight_here(config, resume, findings=self._known)

    def run(self) -> LaunchResult:
        """Launches the run on this machine, on the machines of hosts.txt, or on Ray."""
        config = self.config
        received = self._link.received if self._link else []
        with self._planned_hosts(), self.opened() as (command, run, display, resume):
            if self._is_in_study and resume and is_over(run):
                return LaunchResult(run, ExitCode.FINISHED)
            if not self._is_local:
                launch_type = RayLaunch if self.machines.ray else SshLaunch
                remote = launch_type(command, run, self._hosts, self.machines, display)
                with closing(remote):
                    return LaunchResult(run, remote.run(received))
            with _local_plan(command, run, resume) as plan, display:
                display.introduce()
                plan.variables = {**self.planner.variables, **(self._link.variables if self._link else {})}
                assert self._preflight is not None  # noqa: S101  # see ``_try``
                children = [
                    LocalBackend(plan, host, config, run, self._preflight, resume=resume) for host in plan.hosts
                ]
                desired = DesiredState(Goal.RUN, time.monotonic(), stop_limit_s(config))
                watch = ControlLoop(run, children, desired, display, received=received)
                with closing(NodeActionExecutor(children, [ObservedNodeStatus()] * len(children))) as loop:
                    return LaunchResult(run, watch.summarise(watch.run(loop)))

    def check_hosts(self) -> None:
        """Lists the nodes of hosts.txt, and raises an error unless zpala starts on all their machines."""
        for host in self._hosts:
            print_result(f"{host.rank}  {host.label}")
        with progress("connecting to the machines"):
            check_logins(self._hosts, self._launch_plan(self.config))
        plan = f"{len(self._hosts)} node(s) over ssh{describe_preset(self.config, self.manifest.task_preset)}"
        print_result(f"{PLAN_PREFIX}{plan}. All machines answer, and have this version of zpala")

    @property
    def given_nodes(self) -> int:
        """The number of nodes that an option or hosts.txt has decided, or else 0."""
        return self._given_nodes or (0 if self._is_local or self.machines.ray else len(self._hosts))

    def earlier_run(self) -> Path | None:
        """Returns the directory of the run that the launcher would continue if it had that run's number of nodes."""
        return earlier_launch(self._invocation()) if self._resume is None else None

    def count_nodes(self) -> int:
        """Returns the user's number of nodes, or that of the run that continues, or else that of the plan."""
        if self.given_nodes:
            return self.given_nodes
        earlier = self.earlier_run()
        earlier_nodes = read_facts(earlier).nodes if earlier else 0
        return earlier_nodes or self._nodes_on_ray or self.planner.default_nodes()

    @contextmanager
    def _planned_hosts(self) -> Iterator[None]:
        """Lists the nodes of a run on Ray or on this machine, and reserves a port for each local node."""
        if self.machines.ray:
            self._hosts = unplaced_hosts(self.count_nodes())
        if not self._is_local:
            yield
            return
        with reserved_ports(self.count_nodes()) as ports:
            lines = "".join(f"n{rank} 127.0.0.1:{port}\n" for rank, port in enumerate(ports))
            self._hosts = list(parse_hosts(lines, "hosts.txt"))
            yield

    def _invocation(self) -> Invocation:
        config = self.config
        runs = RUNS
        if self.machines.ray and not self._resume:
            runs = lasting_path(RUNS)
            config = config.with_run(directory=config.run.directory and lasting_path(config.run.directory))
        manifest = make_manifest(config, self._preflight.spec if self._preflight else None).model_copy(
            update={"data": self._data}
        )
        if self._preflight is None:  # The preflight check ran in a subprocess or was skipped, so use its report.
            tried = self._findings.manifest
            manifest = manifest.model_copy(
                update={name: getattr(tried, name) for name in ("task", "task_preset", "spaces", "sources")}
            )
        if self.is_on_slurm:
            hosts_text = ""
            run_facts = new_facts(LaunchMethod.SLURM, len(self._hosts))
        else:
            hosts_text = "".join(f"{host.line}\n" for host in self._hosts)
            remote = LaunchMethod.RAY if self.machines.ray else LaunchMethod.SSH
            run_facts = LaunchInfo(launcher=LaunchMethod.LOCAL if self._is_local else remote, nodes=len(self._hosts))
        return Invocation(config, manifest, hosts_text, None, is_seed=self._is_in_study, facts=run_facts, runs=runs)

    @contextmanager
    def opened(self) -> Iterator[tuple[Invocation, Path, RunProgressDisplay, bool]]:
        """Locks the run directory, and yields the ``Invocation``, that directory, the display, and a resume flag."""
        resume = self._resume
        command = self._invocation()
        with _taken_run(command, _RESUME[resume]) as run:
            used_directories = command.own_directories(run)
            if used_directories and resume is False:
                raise RunDirectoryError(
                    f"{used_directories[0]}: this run directory is in use. Give another --run-dir. "
                    f"{command.advice(run)}."
                )
            if command.is_remote and not (resume or used_directories):
                _refuse_foreign_files(run)
            names = [host.name for host in self._hosts]
            if self._link is not None:
                display = self._link.open_display(run, names)
            else:
                facts = [*(self.planner.describe(len(names)) if self._is_local else ()), *self.facts]
                if resume is None and used_directories:
                    facts.append("continuing this run; --no-resume (in Python, resume=False) starts a new one")
                output = own_stdout()
                display = RunProgressDisplay(command.config, run, names, output, facts=facts, verbose=self._verbose)
            display.omit(self._known.warnings)
            yield command, run, display, bool(resume or used_directories)


def is_over(run: Path) -> bool:
    """Returns whether ``run`` has finished, and all its files are here."""
    return has_finished(run) and not (run / UNFETCHED).exists()


@contextmanager
def submitted_to_slurm(launchers: Sequence[Launcher], received: list[int]) -> Iterator[list[SlurmLaunch]]:
    """Submits the jobs of all runs together, and keeps the runs locked within the block.

    ``received`` collects signals, which must not leave jobs on hold.
    """

    def check() -> None:
        if received:
            raise Error(f"{signal_name(received[0])} has ended the submission.", exit_status_after(received[0]))

    with ExitStack() as stack:
        runs = []
        with progress("submitting the jobs"), signals(received), written_by_owner():
            for launcher in launchers:
                command, run, display, _ = stack.enter_context(launcher.opened())
                runs.append(SlurmLaunch(command, run, launcher.machines, display, check))
                stack.enter_context(closing(runs[-1])).open()
            _start_jobs(runs, launchers[0].machines, check)
        yield runs


def _check_node_settings(config: Config, *, is_local: bool) -> None:
    """Warns about --name and --key, and rejects --listen for local nodes, because the launcher chooses these itself."""
    node = config.node
    if is_local and node.listen is not None:
        raise ConfigError(
            f"--listen {node.listen} (node.listen): the nodes of a local launch listen on free ports of 127.0.0.1. "
            "Leave it out, or write the addresses into a hosts.txt for --peers."
        )
    # These are only warnings, because one run file may serve both commands.
    if node.name is not None:
        _log.warning("--name (node.name) has no effect, because zpala launch names the nodes. --run-dir names the run")
    if node.key is not None:
        _log.warning("--key (node.key) has no effect, because zpala launch creates new keys for each run")


def _refuse_foreign_files(run: Path) -> None:
    """Raises RunDirectoryError if ``run`` has a config.toml or code snapshot that a new remote run would overwrite."""
    for path in (run / "config.toml", run / code_snapshot.FOLDER):
        if path.exists():
            raise RunDirectoryError(f"{path} exists, and a new run would replace it. Give another --run-dir.")


def _start_jobs(runs: Sequence[SlurmLaunch], machines: RemoteOptions, check: Callable[[], None]) -> None:
    """Submits the missing Slurm jobs of all ``runs`` on hold, and releases them once Slurm has accepted all."""
    submissions = [] if machines.dry_run else [run.submission for run in runs]
    sizes = [len(run.display.nodes) for run in runs]
    try:
        for rank, run in itertools.product(range(max(sizes)), runs):  # Every run gets a node before one gets two.
            if rank < len(run.display.nodes):
                run.submit(rank)
                check()
        jobs = [job for submission in submissions for job in submission.confirm()]
    except Error as error:
        fitting = sum(len(submission.ids) + len(submission.existing) for submission in submissions)
        needed = sum(sizes)
        if isinstance(error, JobLimitReached):
            advice = "Wait until other jobs have ended"
            if fitting:
                advice = f"Use -n {fitting // len(runs)}" if fitting >= len(runs) else f"Use -n 1 with {fitting} run(s)"
            error.args = (f"{error}\nSlurm has room for {fitting} of the {needed} jobs. {advice}.",)
        elif not isinstance(error, ConfigError):
            error.args = (f"{error}\nNo job was started. Slurm had accepted {fitting} of the {needed} jobs.",)
        raise
    for run in runs:
        run.prepare()
    release_all(submissions)
    for run in runs if submissions else ():
        run.stop_surplus_jobs()
    if not all(job.may_requeue for job in jobs):
        _log.warning("Slurm will not requeue these jobs. After their end, repeat the command")


def _hosts_and_data(
    machines: RemoteOptions, config: Config, resume: bool | None
) -> tuple[Sequence[Host], RemoteOptions]:
    """Returns the hosts of ``--peers``, if any, and the options ``machines`` with absolute ``--data`` paths.

    A resumed run keeps its earlier hosts and data unless the command gives new ones.
    """
    run = config.run.directory
    plan = load_plan(run) if resume and run is not None and is_on_machines(run) else None
    data = [Path(os.path.abspath(path)) for path in machines.data] or (plan.data if plan else [])
    if machines.ray:
        hosts = []
        if machines.gpus is None and config.node.device.startswith("cuda") and not (plan and plan.gpus):
            machines = replace(machines, gpus=1.0)
    elif machines.peers is not None:
        with ThreadPoolExecutor(32) as pool:
            hosts = list(pool.map(with_real_address, read_hosts(machines.peers)[1]))
    else:
        assert plan is not None  # noqa: S101  # see ``choose_nodes``
        hosts = plan.hosts
    return hosts, replace(machines, data=data)


@contextmanager
def _noting_warnings(lines: list[str]) -> Iterator[None]:
    """Appends the warnings that Python shows within the block to ``lines``."""
    show = warnings.showwarning

    def note(message: Any, category: Any, filename: str, lineno: int, *rest: Any) -> None:
        lines.extend(warnings.formatwarning(message, category, filename, lineno).splitlines())
        show(message, category, filename, lineno, *rest)

    warnings.showwarning = note  # type: ignore[assignment]
    try:
        yield
    finally:
        if warnings.showwarning is note:  # The user's code may have installed its own.
            warnings.showwarning = show


@contextmanager
def _taken_run(command: Invocation, resume: ResumeMode) -> Iterator[Path]:
    """Yields the run directory for ``command``, locked so that no other ``zpala launch`` uses it.

    Each node also locks its own directory, but that is not enough, because a node needs seconds to start.
    """
    run = choose_run(command, resume)
    reserve_run(run, command.hosts_text, command.facts)
    try:
        descriptor = lock(run)
    except RunDirectoryError:
        if command.is_remote:
            raise RunDirectoryError(
                f"{run}: another zpala launch is watching this run. "
                f"End it first, or use zpala status {shlex.quote(str(run))}."
            ) from None
        if command.config.run.directory is not None:
            raise
        # An identical command has just begun to resume that run, so this one starts a new run.
        run = choose_run(command, ResumeMode.NEVER)
        descriptor = lock(run)
    try:
        with suppress(OSError):
            (run / STOP_REQUEST).unlink()
        yield run
    finally:
        with suppress(OSError):
            (run / STOP_REQUEST).unlink()
        os.close(descriptor)


@contextmanager
def _local_plan(command: Invocation, run: Path, resume: bool) -> Iterator[LaunchPlan]:
    """Writes a local run's hosts.txt and config.toml, yields its launch plan, and deletes the nodes' keys on exit."""
    config_toml = command.config.to_toml()
    plan = new_plan(run, remote=False)
    try:
        with writing(run):
            for directory in command.own_directories(run):
                os.close(lock(directory))  # This fails if a node runs, which would read the files.
            for name, text in (("hosts.txt", command.hosts_text), ("config.toml", config_toml)):
                file = run / name
                if not resume and file.exists() and file.read_text(encoding="utf-8") != text:
                    advice = "this run directory belongs to another run. Give another --run-dir."
                    raise RunDirectoryError(f"{file}: {advice}")
            discard_plan(run)  # A launcher that was killed has left its plan.
            plan.set_hosts(command.hosts.hosts)
            plan.save()
            write_run_files(run, config_toml=config_toml, hosts_text=plan.hosts_text, resume=True)
            write_facts(run, command.facts.model_copy(update={"id": plan.id}))
        yield plan
    finally:
        plan.discard()
