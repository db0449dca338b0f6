"""Steps a Gymnasium vector environment, in either autoreset mode."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from gymnasium.vector import AsyncVectorEnv, AutoresetMode, SyncVectorEnv, VectorEnv
from numpy.typing import NDArray

from zpala.errors import UnsupportedEnvironment
from zpala.rl.environments.attributes import MISSING, attribute_of, check_changeable, set_attributes
from zpala.rl.environments.crashes import Crash
from zpala.rl.environments.episode_metrics import INFOS_BY_INDEX, last_info, metrics_of
from zpala.rl.environments.returned_values import values_of
from zpala.rl.environments.stepping import MASK, Crashed, Environments, EnvironmentSpec, StepRow


class VectorEnvironments(Environments):
    """Steps a Gymnasium ``VectorEnv``, and writes its results in the rollout's format.

    It supports the autoreset modes SAME_STEP and NEXT_STEP.

    Args:
        env: The vector environment.
        spec: The description of its spaces.
        reset_seed: The value to pass as ``seed`` to ``env.reset``.
        alive: A heartbeat callback, called after each reset and step.

    Raises:
        UnsupportedEnvironment: Autoreset is disabled, or the metadata doesn't state its mode.
    """

    def __init__(
        self,
        env: VectorEnv[Any, Any, Any],
        spec: EnvironmentSpec,
        reset_seed: Any,
        alive: Callable[[], None] = lambda: None,
    ) -> None:
        mode = env.metadata.get("autoreset_mode")
        if mode not in (AutoresetMode.SAME_STEP, AutoresetMode.NEXT_STEP):
            raise UnsupportedEnvironment(
                f"environment {spec.id!r}: autoreset_mode is {mode}; "
                "zpala needs AutoresetMode.SAME_STEP or NEXT_STEP in the metadata"
            )
        spaces = (env.single_observation_space, env.single_action_space)
        super().__init__([env], spec, env.num_envs, spaces, alive)
        if type(env) in (SyncVectorEnv, AsyncVectorEnv):
            # Gymnasium merges the infos of all environments into arrays, which fails if a value
            # changes its type. No public hook runs before that, so replace the private method.
            env._add_info = _add_unmerged_info  # type: ignore[assignment,method-assign]  # noqa: SLF001
        self._reset_seed = reset_seed
        self.resets_on_next_step = mode == AutoresetMode.NEXT_STEP
        self._info: dict[str, Any] = {}  # The info of the latest reset or step.

    def _attribute(self, name: str) -> Any:
        """Returns the value of the first environment's attribute ``name``.

        It raises UnsupportedEnvironment if the attribute is missing or can't be changed.
        """
        env = self._simulators[0].unwrapped
        if isinstance(env, SyncVectorEnv):
            return attribute_of(self.spec, env.envs[0], name)
        if not hasattr(env, "set_attr"):
            return attribute_of(self.spec, env, name)
        if any(env.call("has_wrapper_attr", "__getattr__")):
            raise UnsupportedEnvironment(
                f"environment {self.spec.id!r}: a wrapper forwards attributes with __getattr__, "
                f"so set_attr would change {name!r} only in "
                "that wrapper. Remove __getattr__, or name a factory of one environment "
                "and use --workers"
            )
        value = env.get_attr(name)[0] if all(env.call("has_wrapper_attr", name)) else MISSING
        return check_changeable(self.spec, name, value)

    def _apply_pending_args(self, resetting: NDArray[np.bool_]) -> None:
        """Sets the attributes that wait for a reset, in environments where ``resetting`` is True.

        ``set_args`` has queued these values. If all environments share one object, all get them.
        """
        if not any(self._pending_args):
            return
        due = [i for i in np.flatnonzero(resetting) if self._pending_args[i]]
        env = self._simulators[0].unwrapped
        if isinstance(env, SyncVectorEnv):
            for i in due:
                set_attributes(env.envs[i], self._pending_args[i])
        elif hasattr(env, "set_attr"):
            for name in dict.fromkeys(name for i in due for name in self._pending_args[i]):
                values = list(env.get_attr(name))
                for i in due:
                    values[i] = self._pending_args[i].pop(name, values[i])
                env.set_attr(name, values)
        elif due:  # One object holds the attributes of all environments.
            set_attributes(env, self._pending_args[due[0]])
            self._pending_args = [{} for _ in range(self.num_envs)]

    def _reset_all(self, observation_out: NDArray[Any]) -> None:
        """Resets all environments, and writes their first observations into ``observation_out``.

        It first sets the environment attributes that ``set_args`` has queued.
        """
        self._apply_pending_args(~self._all_false)
        returned = self._call("reset", seed=self._reset_seed)
        observation, self._info = values_of("reset", returned, f"environment {self.spec.id!r}: ")
        self._alive()
        self.pack(observation, observation_out)
        self._pack_masks(observation_out, self._info, self._all_false)

    def _step_all(self, actions: NDArray[Any], row: StepRow) -> NDArray[np.float64]:
        """Steps the vector environment, writes its results into ``row``, and returns rewards."""
        self._apply_pending_args(self._resetting if self.resets_on_next_step else ~self._all_false)
        returned = self._call("step", actions)
        observation, reward, terminated, truncated, self._info = values_of(
            "step", returned, f"environment {self.spec.id!r}: "
        )
        self._alive()
        self.pack(observation, row.next_observation)
        row.terminated[...] = terminated
        row.truncated[...] = truncated
        is_terminal = row.terminated if self.resets_on_next_step else self._all_false
        self._pack_masks(row.next_observation, self._info, is_terminal)
        for i in np.flatnonzero(row.terminated | row.truncated).tolist():
            self._metrics[i] = metrics_of(last_info(self._info, i, self.num_envs))
            if not self.resets_on_next_step:
                if "final_obs" not in self._info:
                    raise UnsupportedEnvironment(
                        f"environment {self.spec.id!r}: autoreset: "
                        "a step ended an episode (SAME_STEP), but its info has no final_obs"
                    )
                self.pack(self._info["final_obs"][i], row.final_observation[i : i + 1])
                final_info = self._info.get("final_info", {})
                self._pack_masks(row.final_observation, final_info, row.terminated, only=i)
        return np.asarray(reward, dtype=np.float64).reshape(self.num_envs)

    def _call(self, method: str, *arguments: Any, **keywords: Any) -> Any:
        """Calls the vector environment's ``method``, "reset" or "step", and returns its result.

        Raises:
            Crashed: The call raised an exception. All environments then count as lost.
        """
        env = self._simulators[0]
        try:
            return getattr(env, method)(*arguments, **keywords)
        except UnsupportedEnvironment:
            raise
        except (Exception, SystemExit) as error:
            is_async = isinstance(env.unwrapped, AsyncVectorEnv)
            if is_async and isinstance(error, EOFError | ConnectionError):
                # One process has died, and ``close`` would wait forever for the others' replies.
                for process in env.unwrapped.processes:
                    process.kill()
            first, last = self.indices[0], self.indices[-1]
            where = f"environments {first} to {last} ({self.spec.id}), a {method}:"
            crash = Crash.of(error, None, where, fatal=True)
            self._crashes[0] = crash
            raise Crashed([crash]) from error

    def _pack_masks(
        self,
        rows: NDArray[Any],
        info: Mapping[str, Any],
        terminated: NDArray[np.bool_],
        only: int | None = None,
    ) -> None:
        """Stores each environment's action mask from ``info`` beside its observation in ``rows``.

        If ``only`` is an environment's index, the others are skipped. Where ``terminated`` is True,
        all actions are stored as legal. It does nothing if the environments have no masks.
        """
        if self.spec.masked is None:
            return
        masks = info.get(MASK, [None] * self.num_envs)
        environments = range(self.num_envs) if only is None else [only]
        for i in environments:
            try:
                self.pack_mask(rows[i], masks[i], bool(terminated[i]))
            except UnsupportedEnvironment as error:
                raise UnsupportedEnvironment(f"{self._error_prefix(i)} {error}") from None


def _add_unmerged_info(
    infos: dict[str, Any], info: dict[str, Any], environment: int
) -> dict[str, Any]:
    """Stores one environment's ``info`` in ``infos`` under its index, and returns ``infos``.

    It replaces Gymnasium's ``VectorEnv._add_info``, which merges the values into arrays and fails
    if one changes its type. The action mask and final observation also get their usual keys.
    """
    infos.setdefault(INFOS_BY_INDEX, {})[environment] = info
    for name in ("final_obs", MASK):
        if name in info:
            infos.setdefault(name, {})[environment] = info[name]
    if "final_info" in info:
        final_info = dict(info["final_info"])  # The reset may change the original.
        infos["final_info"] = _add_unmerged_info(
            infos.get("final_info", {}), final_info, environment
        )
    return infos
