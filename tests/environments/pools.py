"""Started pools for tests. A fixture in conftest.py closes them after each test."""

from collections.abc import Sequence
from typing import Any

from gymnasium.vector import VectorEnv

from zpala.environments.adapters.instance_identity import Instance, numbered_instances, temporary_folder
from zpala.environments.settings import EnvironmentConfig
from zpala.environments.stepping.pool import EnvironmentPool, PoolOptions
from zpala.environments.stepping.preflight import find_format
from zpala.rl.spec import EnvironmentSpec

OPEN_POOLS: list[EnvironmentPool] = []
_VECTORS: list[VectorEnv[Any, Any, Any]] = []


def started(
    env_id: str,
    num_envs: int,
    seeds: Sequence[int] | None = None,
    instances: Sequence[Instance] | None = None,
    options: PoolOptions = PoolOptions(),  # noqa: B008 - it is frozen
    **settings: Any,
) -> EnvironmentPool:
    """Returns a started pool. ``settings`` are those of [environment]."""
    config = EnvironmentConfig(**{"id": env_id, "num_envs": num_envs, "workers": 0, **settings})
    pool = EnvironmentPool(
        config, instances or numbered_instances(0, num_envs, temporary_folder()), seeds or range(num_envs), options
    )
    OPEN_POOLS.append(pool)
    pool.start()
    return pool


def started_vector(env: VectorEnv[Any, Any, Any], seed: int = 0) -> EnvironmentPool:
    """Returns a pool that steps ``env``, and raises its crashes."""
    _VECTORS.append(env)
    return started(f"{__name__}:given_vector", env.num_envs, [seed] * env.num_envs, options=PoolOptions(strict=True))


def given_vector(num_envs: int) -> VectorEnv[Any, Any, Any]:
    return _VECTORS.pop()


def environment_spec(env_id: str, **settings: Any) -> EnvironmentSpec:
    return specification(EnvironmentConfig(**{"id": env_id, "num_envs": 1, **settings}))


def specification(settings: EnvironmentConfig) -> EnvironmentSpec:
    return find_format(settings.model_copy(update={"workers": 0})).spec
