"""Runs the preflight check of a node's environment."""

from collections.abc import Callable

from zpala.config.sections import Config
from zpala.environments.adapters.instance_identity import BLOCK, TRAINING_MAX
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.preflight import PreflightResult, find_format, try_environment
from zpala.errors import ConfigError
from zpala.node.setup.machine_plan import given_environments
from zpala.node.setup.run_choice import earlier_manifest
from zpala.runs.directory import ResumeMode
from zpala.system.process_tuning import share_of_cores
from zpala.system.user_code.imports import load

# A launcher stores its preflight result here, so that the node in this process needn't repeat the check.
inherited_preflights: list[PreflightResult] = []


def check_environment(
    config: Config,
    rank: int,
    resume: ResumeMode,
    *,
    num_envs: int | None = None,
    nodes_here: int = 1,
    keep: bool = False,
    peers_have_stepped: Callable[[], bool] = lambda: False,
) -> PreflightResult:
    """Runs the preflight check of the environment, and returns its spaces and the number of workers.

    A run that resumes keeps the findings of its first check, and waits for an environment that fails to start.
    ``num_envs`` is the number on the node's line of hosts.txt. With ``keep``, this process will train, and reuses the
    environment instance of the check.
    """
    for name in config.environment.controller_names:  # The manifest sees a controller's imports only once it is loaded.
        try:
            load(name)
        except ConfigError as error:
            raise ConfigError(f"controller {config.environment.controller_label}: {error}") from error
    earlier = earlier_manifest(config, resume)
    own_envs = given_environments(config, num_envs, share_of_cores(nodes_here))
    if own_envs is not None:
        config = config.with_num_envs(own_envs)
    settings = config.environment
    deciding = ("environment.workers", "environment.num_envs", "run.deterministic")
    is_decided = (
        earlier is not None
        and own_envs is None
        and settings.workers == "auto"
        and all(earlier.settings[name] == config.values()[name] for name in deciding)
    )
    if earlier is not None and is_decided:
        settings = config.with_workers(earlier.workers).environment
        keep = keep and not earlier.simulator.can_share  # The check's worker has room for only one instance.

    def has_worked() -> bool:
        return earlier is not None or peers_have_stepped()

    preflight = try_environment(
        settings,
        BLOCK * rank,
        deterministic=config.run.deterministic,
        keep=keep and not config.run.eval_args,  # There may be no licence for a second instance.
        nodes=nodes_here,
        has_worked=has_worked,
    )
    if earlier is not None and is_decided:
        preflight.reason = "the run began with workers" if earlier.workers else "the run began without workers"
        preflight.simulator = earlier.simulator
    if config.run.eval_args:
        settings = config.with_workers(preflight.workers).environment.with_args(config.run.eval_args)
        _check_evaluation(settings, preflight, rank, has_worked)
    return preflight


def _check_evaluation(
    settings: EnvironmentConfig, preflight: PreflightResult, rank: int, has_worked: Callable[[], bool]
) -> None:
    """Raises ConfigError unless the evaluations' environment starts and has the same spaces as that of training."""
    try:
        index = BLOCK * rank + TRAINING_MAX
        spec = find_format(settings, index, evaluation=True, has_worked=has_worked).spec
    except ConfigError as error:
        raise ConfigError(f"run.eval_args: {str(error).replace('--env-arg', '--eval-arg')}") from error
    spaces = (
        ("observations", spec.observation(), preflight.spec.observation()),
        ("actions", spec.actions.describe(), preflight.spec.actions.describe()),
    )
    differences = [
        f"{name} {evaluated} instead of {trained}" for name, evaluated, trained in spaces if evaluated != trained
    ]
    if differences:
        raise ConfigError(
            f"run.eval_args: with them, the environment has {'; '.join(differences)}, so the model "
            "can't be evaluated in it. Use only arguments that keep observations and actions."
        )
