"""Factories of batched simulators. They need ``pip install envpool gymnax``."""

from typing import Any


def of_envpool(num_envs: int, seed: int, task: str) -> Any:
    import envpool

    return envpool.make_gymnasium(task, num_envs=num_envs, seed=seed)


def of_gymnax(num_envs: int, task: str) -> Any:
    import gymnax
    from gymnax.wrappers import GymnaxToVectorGymWrapper

    env, params = gymnax.make(task)
    return GymnaxToVectorGymWrapper(env, num_envs, params)


def settings_of(task: str) -> dict[str, object]:
    """Returns the settings that name ``task``, such as "envpool/Hopper-v4", or "CartPole-v1" for Gymnasium's own."""
    library, _, name = task.rpartition("/")
    if not library:
        return {"environment.id": name}
    return {"environment.id": f"{__file__}:of_{library}", "environment.args.task": name}
