"""The preflight check before any node starts: in the launcher, or in a process that is set up like a Slurm job."""

from __future__ import annotations

import functools
import os
import shlex
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from pydantic import BaseModel, ValidationError

from zpala.cluster.plan import LaunchPlan
from zpala.cluster.slurm.script import fixed_variables, preparation_lines, python_command, shell_line
from zpala.config.precedence import IMAGE_PRESET, load_config
from zpala.config.sections import Config
from zpala.config.task_preset import CONTINUOUS_PRESET, preset_for, with_task_preset
from zpala.config.toml_files import toml_document, toml_source, toml_tables
from zpala.environments.name_resolution import is_atari
from zpala.errors import ConfigError, Error, ExitCode
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import ResumeMode
from zpala.runs.manifest import Manifest, make_manifest
from zpala.system.child_process import end_programs_with_this_process
from zpala.system.global_state import torch_threads
from zpala.system.stdio import STDERR, STDOUT, end_process
from zpala.system.torch_env_vars import prepare_import
from zpala.system.user_code.pickled_objects import add_pickles
from zpala.version import exact_version

if TYPE_CHECKING:
    from zpala.environments.stepping.preflight import PreflightResult
    from zpala.node.setup.machine_plan import Learning, Machine
    from zpala.rl.models.networks import Network
    from zpala.rl.spec import EnvironmentSpec

NO_PREFLIGHT = "If it can run only on the nodes' machines, or only after their --setup, add --no-preflight."


class PreflightRequest(BaseModel):
    """The input of the preflight subprocess: the settings and manifest of the run to check."""

    config: str  # in TOML
    is_preset_open: bool  # ``config`` then has only the settings that the user gave, by their dotted names.
    manifest: Manifest
    resume: ResumeMode
    version: str
    variables: dict[str, str]  # A container may remove or replace the variables of --export.


class EnvPreflightReport(BaseModel):
    """The result of a preflight check, or its error.

    The ``manifest`` includes the environment's spaces, and the preset that they choose. ``facts`` are lines to show to
    the user.
    """

    manifest: Manifest
    facts: list[str] = []
    option: str = ""  # see ``better_option``
    error: str = ""
    exit_code: int = 0


@dataclass(slots=True)
class Findings:
    """The results of slow checks, which the launchers of a study share."""

    is_dry_run: bool = False
    trials: dict[str, PreflightResult] = field(default_factory=dict)  # by ``_trial_key``
    valid_learners: set[tuple[str, int]] = field(default_factory=set)  # a ``learner_key``, and the local nodes
    learning: dict[str, Learning] = field(default_factory=dict)  # by ``learner_key``
    # The machine and the indices of its working GPUs, by the chosen and the given device.
    machines: dict[tuple[str, str], tuple[Machine, list[int]]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)  # Python shows each warning only in the first preflight check.


def learner_key(config: Config, spec: EnvironmentSpec) -> str:
    """Returns all that a run's network and algorithm depend on. Games with equal spaces have the same key."""
    settings = config.values() | dict.fromkeys(("environment.id", "run.directory"))
    return repr((settings, replace(spec, id="", protocol="")))


def preflight_here(
    config: Config, resume: ResumeMode, local_nodes: int = 0, findings: Findings | None = None
) -> tuple[PreflightResult, EnvPreflightReport]:
    """Runs the preflight check in this process.

    It raises if a node would fail because of the environment, the user's hand-written controller, the neural network,
    the callbacks, or an earlier run that this one starts from. It also checks that ``local_nodes`` nodes fit into this
    machine's memory. It skips the checks whose results are among the ``findings``, and adds the others.
    """
    from zpala.environments.adapters.atari_arguments import describe_atari
    from zpala.environments.stepping.preflight import try_environment
    from zpala.node.callbacks import find_callback
    from zpala.node.setup.build import check_memory, check_parts, describe_controller
    from zpala.node.setup.experience_log import describe_earlier_runs, read_earlier_runs
    from zpala.node.setup.ignored_settings import better_option, describe_flattened_images
    from zpala.node.setup.preflight import check_environment
    from zpala.node.setup.run_choice import earlier_manifest
    from zpala.node.state.init_from import weights
    from zpala.node.state.restore import check_resumable
    from zpala.system.memory import free_bytes

    findings = findings or Findings()
    known = findings.trials
    trial = _trial_key(config, local_nodes, earlier_manifest(config, resume), is_dry_run=findings.is_dry_run)
    try:
        if trial not in known:
            known[trial] = check_environment(config, 0, resume, nodes_here=local_nodes or 1)
            if config.environment.compare_only:  # The check above has never called the controller.
                try_environment(config.with_workers(known[trial].workers).environment.with_controller_in_loop())
    except Error as error:
        if not local_nodes:
            error.args = (f"{error}\nThe preflight check ran on this machine. {NO_PREFLIGHT}",)
        raise
    preflight = known[trial]
    spec = preflight.spec
    config = with_task_preset(config, preset_for(config, spec))

    @functools.cache
    def network() -> Network:
        # With more threads, a worker that is forked later would wait forever for its parent's OpenMP threads.
        with torch_threads(1):
            return check_parts(config, spec)

    if (learner := (learner_key(config, spec), local_nodes)) not in findings.valid_learners:
        network()
        if local_nodes:
            check_memory(config, spec, local_nodes, free_bytes())
        findings.valid_learners.add(learner)
    for callback in config.run.callbacks:
        find_callback(callback)
    manifest = make_manifest(config, spec)
    # A run that continues no longer needs the runs that it has started from, so they may have been deleted.
    earlier = earlier_manifest(config, resume)
    continues = resume is ResumeMode.AUTO or (earlier is not None and not earlier.differences(manifest))
    if config.run.init_from is not None and not continues:
        trained = weights(config.run.init_from)
        if config.run.init_state:
            trained.whole_state(manifest, network())
        trained.chosen(network(), config.run.init_parts)
    imported = {} if continues else read_earlier_runs(config, preflight.format, manifest.task)
    # Check this now, before config.toml gets settings that the nodes would refuse.
    if resume is ResumeMode.AUTO and config.run.directory is not None:
        folders = sorted(config.run.directory.glob("nodes/*/checkpoints"))
        if saved := next(filter(checkpoint_paths, folders), None):
            check_resumable(load_checkpoint(saved.parent), manifest, network())
    images = "images " if spec.images else ""
    spaces = f"observations {images}{spec.observation()}, actions {spec.actions.describe()}"
    facts = [
        spaces,
        *describe_flattened_images(config, spec),
        *describe_atari(config.environment),
        *describe_controller(config),
        *describe_earlier_runs(imported),
    ]
    return preflight, EnvPreflightReport(manifest=manifest, facts=facts, option=better_option(config, spec))


def _trial_key(config: Config, local_nodes: int, earlier: Manifest | None, *, is_dry_run: bool) -> str:
    """Returns all that the trial of an environment depends on. ``earlier`` belongs to a run that may be resumed."""
    environment = config.environment
    # Loading a game is slow, and these settings affect only the nodes, which inherit the trial.
    if is_dry_run and is_atari(environment.id) and environment.workers == "auto" and not environment.wrappers:
        environment = environment.model_copy(update={"num_envs": 1, "life_loss": False})
    settings = (environment, config.node.num_envs, config.run.deterministic, config.run.eval_args)
    return repr((settings, local_nodes, earlier and (earlier.workers, earlier.simulator)))


def skipped_preflight(config: Config) -> EnvPreflightReport:
    """Returns the report for ``--no-preflight``, which has no spaces."""
    advice = (
        f"with --no-preflight, the task chooses no preset. For images, add --preset {IMAGE_PRESET}, "
        f"and for continuous actions --preset {CONTINUOUS_PRESET}"
    )
    facts = [advice] if config.given.is_preset_open and config.given.leaves_preset else []
    return EnvPreflightReport(manifest=make_manifest(with_task_preset(config, None), None), facts=facts)


def preflight_as_job(config: Config, resume: ResumeMode, plan: LaunchPlan) -> EnvPreflightReport:
    """Runs ``preflight_here`` in a subprocess with the ``--export``, ``--setup`` and ``--python`` of ``plan``."""
    python = [*python_command(plan.python or sys.executable), "-P", "-m", "zpala.cluster.env_preflight"]
    lines = [*preparation_lines(plan.variables, plan.setup), f"exec {shlex.join(python)}"]
    given = {**config.given.source.values, "run.directory": config.run.directory}
    request = PreflightRequest(
        config=toml_document(given) if config.given.is_preset_open else config.to_toml(),
        is_preset_open=config.given.is_preset_open,
        manifest=make_manifest(config, None),
        resume=resume,
        version=exact_version(),
        variables=plan.variables,
    )
    limit_s = config.environment.start_limit_s + config.environment.outage_limit_s
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as script:  # ``ps`` would show a command line to all users.
        print(*lines, sep="\n", file=script, flush=True)
        command = [*shell_line(plan.setup).removeprefix("#!").split(), script.name]
        try:
            result = subprocess.run(
                command, input=request.model_dump_json().encode(), stdout=subprocess.PIPE, timeout=limit_s, check=False
            )
        except subprocess.TimeoutExpired:
            raise ConfigError(f"the preflight check has not ended within {limit_s:g} s.") from None
    for line in reversed(result.stdout.splitlines()):  # A login shell or a container may print further lines.
        with suppress(ValidationError):
            report = EnvPreflightReport.model_validate_json(line)
            if report.error:
                error_type = ConfigError if report.exit_code == ExitCode.USAGE else Error
                raise error_type(report.error, report.exit_code)
            return report
    raise ConfigError(
        f"the preflight check with --setup and --python has ended with exit status {result.returncode}; "
        "any output is above. "
        f"That Python must have zpala {exact_version()}. {NO_PREFLIGHT}"
    )


def main() -> None:
    """Reads a ``PreflightRequest`` from stdin, and writes the ``EnvPreflightReport`` to stdout."""
    end_programs_with_this_process()
    prepare_import()
    request = PreflightRequest.model_validate_json(sys.stdin.buffer.read())
    os.environ.update(request.variables | dict(os.environ) | fixed_variables(request.variables))
    answers = os.fdopen(os.dup(STDOUT), "w", encoding="utf-8")
    os.dup2(STDERR, STDOUT)  # The environment may print.
    try:
        if request.version != exact_version():
            raise ConfigError(
                f"{sys.executable} has zpala {exact_version()}, and this command is {request.version}. "
                "Install the same version in both."
            )
        add_pickles(request.manifest.pickles())
        if request.is_preset_open:
            config = load_config(None, toml_tables(request.config))
        else:
            config = load_config(toml_source(request.config, "the settings"), {}, is_stored=True)
        _, report = preflight_here(config, request.resume)
    except Error as error:
        report = EnvPreflightReport(manifest=request.manifest, error=str(error), exit_code=error.exit_code)
    print(f"\n{report.model_dump_json()}", file=answers, flush=True)
    end_process(0)


if __name__ == "__main__":
    main()
