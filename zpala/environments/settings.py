"""The settings of ``[environment]``. Importing them loads neither PyTorch nor Gymnasium."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, PrivateAttr, field_validator

from zpala.settings_base import Section
from zpala.system.user_code.file_importer import absolute_file, file_label
from zpala.system.user_code.references import CodeReference

WORKERS_MAX = 500  # Each worker needs two of the 1,023 sockets that ZeroMQ allows.
ControllerSetting = str | float | list[Any]  # the name of the user's code, or a constant action


class SimulatorProfile(BaseModel, frozen=True):
    """The costs of one environment instance, as far as the preflight check has measured them."""

    step_s: float | None = None  # the mean duration of a step, resets included
    computes: bool = False  # whether a step keeps a core busy, instead of waiting for another program
    can_share: bool = False  # whether instances may share a process, so that the cores decide the number of workers
    memory_bytes: int = 0


class EnvironmentConfig(Section):
    """The section ``[environment]``: which environment to train on, and how to step it."""

    _is_seeded: bool = PrivateAttr(False)  # It is no setting, because only an evaluation sets it.

    id: str = Field(
        "CartPole-v1",
        min_length=1,
        description="Gymnasium id, package:id, Atari id, module:factory or path/to/file.py:factory.",
    )
    args: dict[str, Any] = Field(
        default_factory=dict, description="Keyword arguments of the environment; --env-arg key=value sets one."
    )
    wrappers: tuple[str, ...] = Field(
        (),
        description="Wrappers of single environments, the innermost first: a name of "
        "gymnasium.wrappers, module:Class or path/to/file.py:Class, each with arguments if "
        "needed: FrameStackObservation(stack_size=4). Reported returns stay those of the "
        "environment without them.",
    )
    controller: ControllerSetting | None = Field(
        None,
        description="Your own controller, which the agent learns to correct and is compared with: "
        "path/to/file.py:function, a class with a state for each episode, or a constant action such as 0 or [0,0.5].",
    )
    compare_only: bool = Field(False, description="Only compare the agent with the controller; let it act alone.")
    max_correction: float = Field(
        1.0,
        gt=0,
        le=1,
        description="Largest correction of the controller's continuous actions, as a share of their range. "
        "It holds in training, too.",
    )
    action_memory: bool = Field(
        False,
        description="Give the agent moving averages of its past actions, for simulators in which "
        "actions take effect only after several steps. The trained policy computes them itself.",
    )
    depth_images: bool = Field(
        True,
        description="Read a Box of floats with two axes and only a lower bound as a depth image. "
        "false: read it as a table of numbers.",
    )
    num_envs: int = Field(
        16,
        ge=1,
        le=65_536,
        description="Number of environments per node. With a2c and nstep_q, if a node would have "
        "to step them in turns, the nodes divide this number among themselves. If neither you nor a preset "
        "gives it, and each simulator needs a core and a process, a node runs only as many as fit its cores.",
    )
    workers: Annotated[int, Field(ge=0, le=WORKERS_MAX)] | Literal["auto"] = Field(
        "auto",
        description="Number of processes that step a node's environments. 0: the node steps them "
        "itself. auto: if steps are slow, one process for each environment, or for each core if they compute "
        "and can share a process.",
    )
    cores: int | None = Field(
        None,
        ge=1,
        description="Cores that one simulator keeps busy, with threads or MPI ranks. A node then "
        "runs only as many simulators as fit its cores, and each worker gets that many threads.",
    )
    life_loss: bool = Field(
        False,
        description="Atari: treat a lost life as terminated when learning. Reported returns "
        "still cover whole episodes.",
    )
    max_episode_steps: int | None = Field(
        None, ge=1, description="Truncate episodes after this many env_steps; replaces a registered limit."
    )
    timeout_s: float = Field(
        300.0,
        gt=0,
        description="Timeout of one call of a simulator, in seconds. Starting one may take 10 "
        "times as long, and a node gives up when none has worked for 20 times as long. The "
        "timeout grows to 4 times the longest call so far.",
    )
    crash_penalty: float | None = Field(
        None,
        ge=0,
        allow_inf_nan=False,
        description="Makes a crash of the simulator a terminal step with the reward "
        "-crash_penalty, for crashes that actions cause. Without it, the episode is truncated.",
    )

    @field_validator("id")
    @classmethod
    def _make_id_absolute(cls, name: str) -> str:
        return absolute_file(name)

    @field_validator("wrappers")
    @classmethod
    def _check_wrappers(cls, wrappers: tuple[str, ...]) -> tuple[str, ...]:
        if wrappers:
            from zpala.environments.wrapping.wrappers import parse_wrapper

            for text in wrappers:
                parse_wrapper(text)
        return tuple(map(absolute_file, wrappers))

    @field_validator("controller")
    @classmethod
    def _check_controller(cls, controller: ControllerSetting | None) -> ControllerSetting | None:
        if not isinstance(controller, str):
            return controller
        reference = CodeReference.parse(controller)
        reference.literals()  # It raises for arguments that can't be read.
        if not reference.place:
            raise ValueError("write path/to/file.py:function, module:function, a number, or a list of numbers")
        return absolute_file(controller)

    @property
    def is_corrected(self) -> bool:
        """Whether the policy is a residual policy, which corrects the hand-written controller's every action."""
        return self.controller is not None and not self.compare_only

    @property
    def controller_names(self) -> list[str]:
        """The code reference of the hand-written controller, as a list such as ["pid.py:act"].

        The list is empty if there is no controller, or if it is a constant action.
        """
        return [CodeReference.parse(self.controller).name] if isinstance(self.controller, str) else []

    @property
    def controller_label(self) -> str:
        if not isinstance(self.controller, str):
            return str(self.controller).removesuffix(".0")
        return file_label(self.controller)

    @property
    def needs_seeds(self) -> bool:
        """Whether each episode must get its own seed, which a vector environment can't give it."""
        return self._is_seeded or self.controller is not None  # Agent and controller must play the same episodes.

    def with_seeded_episodes(self) -> EnvironmentConfig:
        copy = self.model_copy()
        copy._is_seeded = True  # noqa: SLF001  # It has the same class.
        return copy

    @property
    def label(self) -> str:
        return file_label(self.id)

    @property
    def worker_count(self) -> int:
        """The number of worker processes that step environments; 0 while it is still "auto"."""
        return 0 if self.workers == "auto" else self.workers

    @property
    def start_limit_s(self) -> float:
        """The timeout of creating an environment instance, and of its first reset."""
        return 10 * self.timeout_s

    @property
    def outage_limit_s(self) -> float:
        """The seconds after which a zpala command gives up while all of its environment instances keep failing."""
        return 20 * self.timeout_s

    def fitting(self, cores: int) -> int:
        """Returns how many of the ``num_envs`` environments can run on ``cores`` CPU cores, but at least 1."""
        if self.cores is None:
            return self.num_envs
        return max(1, min(self.num_envs, cores // self.cores))

    def with_controller_in_loop(self) -> EnvironmentConfig:
        """Returns a copy in which the hand-written controller's action is computed and stored with each observation."""
        return self.model_copy(update={"compare_only": False})

    def with_args(self, args: Mapping[str, Any]) -> EnvironmentConfig:
        return self.model_copy(update={"args": {**self.args, **args}})
