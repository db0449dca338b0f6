"""The settings of a run, with their defaults and descriptions.

Each section of the run file has one class, and ``Config`` combines them. Four sections are
declared elsewhere: ``[environment]`` in ``zpala/environments/settings.py``, ``[gossip]`` in
``zpala/gossip/settings.py``, ``[network]`` in ``zpala/rl/models/settings.py``, and ``[algorithm]``
by the algorithm that it names, in ``zpala/rl/algorithms/``.

A name contains its unit: ``_s`` means seconds, and ``env_steps`` means decisions of the agent. The
manual's reference of settings is generated from these classes.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PrivateAttr,
    SerializeAsAny,
    field_validator,
    model_validator,
)

from zpala.config.budgets import format_duration, parse_duration
from zpala.config.score_metrics import RETURN, MetricTarget, ScoreMetric, parse_bound, parse_measure, parse_target
from zpala.config.settings_source import GivenSettings
from zpala.config.toml_files import toml_document, with_toml_types
from zpala.environments.settings import EnvironmentConfig
from zpala.gossip.budget import Budget
from zpala.gossip.hosts import NODE_ENVS_MAX
from zpala.gossip.messages import METRICS_MAX
from zpala.gossip.settings import GossipSettings
from zpala.gossip.topology import FILE_SUFFIXES
from zpala.rl.learning.hyperparameters import AlgorithmSettings
from zpala.rl.models.settings import NetworkConfig, Patterns
from zpala.settings_base import Section
from zpala.system.paths import user_path
from zpala.system.user_code.file_importer import absolute_file, shipped_path
from zpala.system.user_code.references import CodeReference

NO_PRESET = "none"
GIVEN_TABLE = "given"  # In a run's config.toml, this table records the settings that the user gave.

UserPath = Annotated[Path | None, AfterValidator(lambda path: path and user_path(path))]


def _check_metric_name(name: str) -> str:
    if name == "return":
        raise ValueError("use target_return")
    if not name.startswith("env/"):
        raise ValueError("expected return or a metric of the environment, such as env/is_success")
    return name


def _normalize_bound(bound: object) -> float | str:
    """Returns the bound of a target in standard form: "<=10" gives "<= 10.0"."""
    comparison, value = parse_bound(bound)
    return f"{comparison} {value}" if comparison else value


class RunConfig(Section):
    """The section ``[run]``: seed, budget, targets, evaluations, logs and checkpoints."""

    seed: int = Field(
        1, ge=0, lt=2**31, description="Root seed. Nodes, actors and environments derive their seeds from it."
    )
    total_env_steps: int | None = Field(
        1_000_000,
        ge=1,
        description="Budget of all nodes in env_steps (agent decisions, not frames), which the last rollouts "
        "may exceed. SAC's is 100000.",
    )
    time: Annotated[str, BeforeValidator(lambda value: format_duration(parse_duration(value)))] | None = Field(
        None,
        description="Budget in time, such as 10m. It replaces the default env_steps.",
    )
    target_return: float | None = Field(
        None, description="Stop when the mean raw return of the cluster's last 100 episodes reaches this value."
    )
    target: dict[
        Annotated[str, AfterValidator(_check_metric_name)],
        Annotated[float | str, BeforeValidator(_normalize_bound)] | None,
    ] = Field(
        default_factory=dict,
        max_length=METRICS_MAX - 1,  # One metric is reserved for the episode return.
        description="Stop when the means of the environment's metrics reach all these bounds, such "
        "as '<= 10' or '>= 0.9'. On the command line: --target 'env/waiting_time<=10'.",
    )
    directory: UserPath = Field(None, description="Run directory; by default a new one under runs/.")
    init_from: Path | None = Field(
        None,
        description="Start a new run with the weights and observation statistics of an earlier "
        "run: its directory, a node's folder or a checkpoint. The new run takes its algorithm and network, "
        "unless you name others. A run that resumes ignores this setting.",
    )
    init_parts: Patterns = Field(
        (),
        description="Take only these parts of the network from init_from, such as trunk or "
        "*.bias. The other parts get new initial weights.",
    )
    init_state: bool = Field(
        False,
        description="Also take the optimiser, the env_steps and the progress of schedules from init_from, "
        "so that the new run continues the training from that checkpoint.",
    )
    steps_from: tuple[Path, ...] = Field(
        (),
        description="Let sac or dqn also learn from the logged steps of this earlier run. "
        "They don't count for the budget.",
    )
    eval_every: int | None = Field(
        None, ge=1, description="Evaluate the model every N env_steps of all nodes together, and keep the best model."
    )
    eval_episodes: int = Field(10, ge=1, description="Number of episodes in each evaluation, also of the controller.")
    eval_stochastic: bool | Literal["auto"] = Field(
        "auto",
        description="Sample actions instead of taking the best one, in evaluations, videos and loaded policies. "
        "auto: a2c and ppo sample if they see images, have discrete actions, and correct no controller. "
        "A resumed run keeps the choice that it began with.",
    )
    eval_envs: int | None = Field(
        None,
        ge=1,
        le=16,
        description="Number of environments in each evaluation, in addition to those of "
        "training. By default 1 with workers, otherwise num_envs but at most 16.",
    )
    eval_args: dict[str, Any] = Field(
        default_factory=dict, description="Arguments of the environment that differ in evaluations."
    )
    best_by: Annotated[str, AfterValidator(lambda text: str(parse_measure(text)))] = Field(
        "max return",
        description="The metric that selects the best model among the evaluations, such as 'min env/waiting_time'.",
    )
    eval_patience: int | None = Field(
        None, ge=1, description="Stop after N evaluations in a row without an improvement."
    )
    log_interval_s: float = Field(
        10.0,
        gt=0,
        description="Seconds between two rows of metrics and progress lines. The interval is "
        "shorter in the first half minute, and a short run logs about 40 rows.",
    )
    wandb: str | None = Field(
        None, min_length=1, description="Weights & Biases project that gets the metrics; needs the extra wandb."
    )
    checkpoint_interval_s: float = Field(
        300.0, gt=0, description="Seconds between two checkpoints. The end of a run always writes one."
    )
    checkpoint_limit: int = Field(
        20,
        ge=3,
        description="Number of checkpoints that a node keeps: the newest, and older ones at growing distances. "
        "The best model and the models of finished runs don't count towards this limit.",
    )
    experience_mb: Annotated[float, Field(ge=0)] | Literal["auto"] = Field(
        "auto",
        description="Size limit in MB of the experience log on a node's disk. Beyond it, the oldest steps are deleted. "
        "auto: 250, or enough for the replay buffer; no log if an observation has more than 16 kB. 0: no log.",
    )
    deterministic: bool = Field(
        False,
        description="Make the same seed give identical results, unless the run is resumed. "
        "This works with one node only.",
    )
    callbacks: tuple[str, ...] = Field(
        (),
        description="Your own subclasses of zpala.Callback, which run during training: "
        "path/to/mine.py:Class or module:Class, each with arguments if needed: "
        "mine.py:Curriculum(step=0.1).",
    )

    @field_validator("callbacks")
    @classmethod
    def _check_callbacks(cls, callbacks: tuple[str, ...]) -> tuple[str, ...]:
        for text in callbacks:
            reference = CodeReference.parse(text)
            reference.literals()  # It raises for arguments that can't be read.
            if not reference.place:
                raise ValueError(f"{text!r} has no colon: write path/to/mine.py:Class or module:Class")
        return tuple(map(absolute_file, callbacks))

    @model_validator(mode="after")
    def _check_budget(self) -> RunConfig:
        if self.total_env_steps is None and self.time is None:
            raise ValueError("a run needs a budget. Set total_env_steps or time")
        if self.deterministic and self.time is not None:
            raise ValueError("a deterministic run can't follow a time, because speeds vary. Give only total_env_steps")
        return self

    @model_validator(mode="after")
    def _check_evaluation(self) -> RunConfig:
        for name in ("eval_patience", "eval_args", "best_by"):
            default = RunConfig.model_fields[name].get_default(call_default_factory=True)
            if self.eval_every is None and getattr(self, name) != default:
                raise ValueError(
                    f"{name} has no effect without eval_every, the env_steps between two evaluations. Set it, too"
                )
        return self

    @model_validator(mode="after")
    def _check_init(self) -> RunConfig:
        if self.init_state and self.init_parts:
            raise ValueError("init_state takes the whole checkpoint, and init_parts only a part. Leave out one of them")
        return self

    @model_validator(mode="after")
    def _check_directions(self) -> RunConfig:
        _ = self.targets  # It raises if a target doesn't say whether lower or higher is better.
        return self

    @field_validator("init_from")
    @classmethod
    def _resolve_links(cls, path: Path | None) -> Path | None:
        """Resolves symbolic links in ``init_from`` now, because a new run moves runs/latest."""
        return None if path is None else user_path(path).resolve()

    @field_validator("steps_from", mode="before")
    @classmethod
    def _accept_one_run(cls, runs: object) -> object:
        return [runs] if isinstance(runs, str | Path) else runs

    @field_validator("steps_from")
    @classmethod
    def _resolve_runs(cls, runs: tuple[Path, ...]) -> tuple[Path, ...]:
        return tuple(user_path(run).resolve() for run in runs)

    @field_validator("target")
    @classmethod
    def _sort_targets(cls, target: dict[str, float | str | None]) -> dict[str, float | str | None]:
        """Drops the targets that are None, and gives the rest the same order on all machines."""
        return {name: value for name, value in sorted(target.items()) if value is not None}

    @property
    def budget(self) -> Budget:
        return Budget(self.total_env_steps, None if self.time is None else parse_duration(self.time))

    @property
    def measure(self) -> ScoreMetric:
        """The parsed ``best_by``: the metric and direction by which the best model is chosen."""
        return parse_measure(self.best_by)

    @property
    def targets(self) -> list[MetricTarget]:
        """The metric thresholds that stop training once all are reached. The episode return's is listed first."""
        targets = [parse_target(name, bound, self.measure) for name, bound in self.target.items() if bound is not None]
        if self.target_return is not None:
            targets.insert(0, MetricTarget(ScoreMetric(RETURN), self.target_return))
        return targets


def _checked_device(name: str) -> str:
    if not re.fullmatch(r"auto|cpu|cuda(:\d+)?", name):
        raise ValueError('expected "auto", "cpu", "cuda" or "cuda:<number>"')
    return name


class NodeConfig(Section):
    """The section ``[node]``: a node's device, limits, address and key."""

    device: Annotated[str, AfterValidator(_checked_device)] = Field(
        "auto",
        description="cpu, cuda or cuda:1; auto: a GPU if one works, unless the network is a small one for vectors. "
        "The nodes of a machine take its GPUs in turn.",
    )
    compile: bool | Literal["auto"] = Field(
        "auto",
        description="Compile the steps of acting and learning, with shipped algorithms and "
        "networks. On the CPU this needs the mlp and a C++ compiler, and auto compiles after 30 s "
        "of training, but not with run.deterministic. A GPU uses CUDA graphs unless this is false.",
    )
    overlap: bool | Literal["auto"] = Field(
        "auto",
        description="Keep stepping the environments during an update. This needs a2c with envs_per_step, a shipped "
        "network and no workers. auto: on a GPU.",
    )
    num_envs: int | None = Field(
        None,
        ge=1,
        le=NODE_ENVS_MAX,
        description="Number of environments on this node, if it differs from environment.num_envs. "
        "With ppo, the run's batch stays the same. By default, envs=N in hosts.txt applies.",
    )
    games_per_core: int = Field(
        0,
        ge=0,
        description="With a GPU and overlap, play at least this number of Atari games for each core, but at most 96 "
        "in all, or fewer with peers. A preset's value doesn't apply if you give a number of environments.",
    )
    threads: Annotated[int, Field(ge=1)] | Literal["auto"] = Field(
        "auto",
        description="Number of threads of PyTorch and of the Atari emulator. auto: this "
        "machine's cores (or CPU quota) divided by its nodes, with a2c and nstep_q no more than its environments need, "
        "or 1 for vector observations.",
    )
    max_memory_mb: Annotated[int, Field(ge=1)] | Literal["auto"] = Field(
        "auto",
        description="Memory limit in MB for the node with its workers, solvers and evaluations. Above it, the node "
        "replaces the workers that have grown; if that can't help, it saves a checkpoint and stops. auto: "
        "when all processes together use 90 % of the memory of the machine or its control group, "
        "or all but 2 GB.",
    )
    fit_envs: bool = Field(
        False,
        description="Let the plan fit computing simulators to the cores, as it does if nothing sets "
        "environment.num_envs. A preset that the task chooses sets this, and --num-envs clears it.",
    )
    key: UserPath = Field(
        None,
        description="File with the token; by default the variable ZPALA_TOKEN has it, or else ~/.config/zpala/token. "
        "If hosts.txt has keys: the file or folder with the secret key.",
    )
    insecure: bool = Field(
        False, description="Allow connections from other machines without a token: unencrypted and unauthenticated."
    )
    probe_port: int | None = Field(
        None,
        ge=1,
        le=65_535,
        description="HTTP port for a liveness probe: /healthz fails when the node hangs. "
        "With zpala launch it is that of the first node, and the others count up.",
    )
    listen: str | None = Field(
        None,
        description="Address to listen on, host:port; by default all addresses of this machine, "
        "or only 127.0.0.1 if hosts.txt has it.",
    )
    name: str | None = Field(
        None,
        description="This node's name or host:port in hosts.txt. By default, the node takes the "
        "first line with this machine's address and an unused port.",
    )


def _default_algorithm() -> AlgorithmSettings:
    from zpala.rl.algorithms.a2c import A2CSettings

    return A2CSettings()


class Config(Section):
    """All settings of one node of one run."""

    preset: str | None = Field(
        None,
        description="A preset, which has tuned settings for one task, or none. zpala config presets lists them. "
        "By default, images and continuous actions choose one.",
    )
    run: RunConfig = RunConfig()
    environment: EnvironmentConfig = EnvironmentConfig()
    network: NetworkConfig = NetworkConfig()
    algorithm: SerializeAsAny[AlgorithmSettings] = Field(default_factory=_default_algorithm)
    gossip: GossipSettings = GossipSettings()
    node: NodeConfig = NodeConfig()
    _given: GivenSettings = PrivateAttr(GivenSettings())

    @property
    def given(self) -> GivenSettings:
        return self._given

    def with_given(self, given: GivenSettings) -> Config:
        config = self.model_copy()
        config._given = given  # noqa: SLF001  # It has the same class.
        return config

    @field_validator("gossip")
    @classmethod
    def _make_topology_absolute(cls, gossip: GossipSettings) -> GossipSettings:
        """Makes the path of a topology absolute, so that the run can resume from any folder."""
        if not gossip.topology.endswith(FILE_SUFFIXES):
            return gossip
        file = shipped_path(os.path.abspath(user_path(gossip.topology)))
        return gossip.model_copy(update={"topology": file})

    @model_validator(mode="after")
    def _check_capacity(self) -> Config:
        rollout = self.algorithm.num_steps * self.environment.num_envs
        capacity = getattr(self.algorithm, "capacity", None)
        if capacity is not None and capacity < rollout:
            raise ValueError(
                f"algorithm.capacity = {capacity} is less than one rollout, algorithm.num_steps x "
                f"environment.num_envs = {rollout}. Set algorithm.capacity to at least {rollout}"
            )
        return self

    @model_validator(mode="after")
    def _check_start(self) -> Config:
        run = self.run
        if run.steps_from and not (getattr(self.algorithm, "keep_replay", False) and run.experience_mb):
            raise ValueError(
                "run.steps_from needs a replay buffer that is kept: use sac or dqn, "
                "without algorithm.keep_replay = false and run.experience_mb = 0"
            )
        return self

    def with_workers(self, workers: int) -> Config:
        return self.model_copy(update={"environment": self.environment.model_copy(update={"workers": workers})})

    def with_run(self, **values: object) -> Config:
        """Returns a copy with other values in the section ``[run]``, which are not validated."""
        return self.model_copy(update={"run": self.run.model_copy(update=values)})

    def with_num_envs(self, num_envs: int) -> Config:
        return self.model_copy(update={"environment": self.environment.model_copy(update={"num_envs": num_envs})})

    def user_code_names(self) -> list[str]:
        """Returns the settings' strings that may refer to the user's code, like "mine.py:Class".

        They name the environment, controller, network, wrappers and callbacks, and any code in
        ``[algorithm]``. Built-in names such as "CartPole-v1" are not filtered out.
        """
        wrappers_and_callbacks = [
            CodeReference.parse(text).name for text in (*self.environment.wrappers, *self.run.callbacks)
        ]
        algorithm_names = [value for value in dict(self.algorithm).values() if isinstance(value, str) and ":" in value]
        environment_names = [self.environment.id, *self.environment.controller_names]
        return [*environment_names, self.network.name, *algorithm_names, *wrappers_and_callbacks]

    @property
    def has_given_num_envs(self) -> bool:
        """Whether ``environment.num_envs`` is a choice, such as the user's or a named preset's."""
        return self._has_set_num_envs and not self.node.fit_envs

    @property
    def _has_set_num_envs(self) -> bool:
        return self.preset is not None or "num_envs" in self.environment.model_fields_set

    def values(self) -> dict[str, object]:
        """Returns all settings by dotted name, with TOML's types. A setting without a value is None."""
        values = {f"{section}.{name}": value for section in SECTIONS for name, value in self._table(section).items()}
        return {"preset": self.preset, **with_toml_types(values)}

    def _table(self, section: str) -> dict[str, object]:
        # A user's algorithm may have enumerations and sets, which TOML can't represent.
        return self.algorithm.model_dump(mode="json") if section == "algorithm" else dict(getattr(self, section))

    def to_toml(self, *, everything: bool = True) -> str:
        """Returns the text of a TOML file from which this configuration can be loaded again.

        A setting that is None is written only if it was set explicitly, so that no preset replaces
        it. Without ``everything``, a setting that has been left at its default is written only if it belongs
        to ``[algorithm]`` or to ``_ALWAYS_WRITTEN``. The default of ``environment.num_envs`` is never written, so that
        ``has_given_num_envs`` stays false for the nodes that read the file.
        """
        tables: dict[str, object] = {}
        if everything or self.preset is not None or "preset" in self.given.source.values:
            tables["preset"] = self.preset or NO_PRESET
        for name in SECTIONS:
            is_set = getattr(self, name).model_fields_set
            is_whole = everything or name == "algorithm"
            table = {
                field: value
                for field, value in self._table(name).items()
                if field in is_set or (value is not None and (is_whole or f"{name}.{field}" in _ALWAYS_WRITTEN))
            }
            if name == "environment" and not self._has_set_num_envs:
                table.pop("num_envs", None)
            if table:
                tables[name] = table
        if everything:
            tables[GIVEN_TABLE] = self.given.source.values
            comment = f"# All settings of a zpala run. [{GIVEN_TABLE}] only records those that the user gave."
        else:
            comment = "# Settings of this run. All others have their defaults."
        return f"{comment}\n\n{toml_document(tables)}"


SECTIONS: tuple[str, ...] = tuple(name for name in Config.model_fields if name != "preset")
_ALWAYS_WRITTEN = ("run.seed", "run.total_env_steps", "environment.id")


def fields(algorithm: type[AlgorithmSettings] = AlgorithmSettings) -> Iterator[tuple[str, Any]]:
    """Yields the dotted name and the pydantic field of every setting.

    By default, ``[algorithm]`` has only the settings that all algorithms share.
    """
    yield "preset", Config.model_fields["preset"]
    for section in SECTIONS:
        model: Any = Config.model_fields[section].annotation
        if section == "algorithm":
            model = algorithm
        for name, field in model.model_fields.items():
            yield f"{section}.{name}", field
