"""Measures whether PPO's nodes keep one machine's return per env_step.

They run in lock step in one process, without a network.

    pip install jax envpool
    python -m tests.benchmarks.shared_batch_laboratory run Hopper-v4 --arms central shared --seeds 1001 1002
    python -m tests.benchmarks.shared_batch_laboratory report

The settings are those of the preset ``ppo-mujoco``. As in zpala, every node has its own model, optimiser and
observation normaliser, and every environment has its own reward scale. JAX only makes the runs quick. ``run`` appends
one JSON object per run to ``--out``, and skips the runs that are there already.
"""

from __future__ import annotations

import argparse
import json
import math
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

Array = Any  # an array of NumPy or JAX

BATCH = 2048
MINIBATCH = 64
EPOCHS = 10
GAMMA = 0.99
LAMBDA = 0.95
CLIP = 0.2
LR = 3e-4
SCHEDULE_STEPS = 1_000_000  # The learning rate would reach 0 here.
EVALUATION_EPISODES = 16
RESAMPLES = 5_000


class Arm(NamedTuple):
    """One way to train.

    Attributes:
        nodes: The number of learners.
        envs: The number of environments of all nodes.
        divides: Whether each node learns only from its own steps, with its share of every minibatch.
        lost: The probability that a node lacks the part of another node.
        late: The probability that a part of another node enters the next batch instead.
        absent: The action of a node that misses every second update: "copies" a peer's state, or "averages" its old
            one.
        shares_reward_scale: Whether all environments have one reward scale.
    """

    nodes: int = 8
    envs: int = 32
    divides: bool = False
    lost: float = 0.0
    late: float = 0.0
    absent: str = ""
    shares_reward_scale: bool = False


ARMS = {
    "one": Arm(nodes=1, envs=4),
    "central": Arm(nodes=1),
    "central-one-scale": Arm(nodes=1, shares_reward_scale=True),
    "central-128": Arm(nodes=1, envs=128),
    "central-64": Arm(nodes=1, envs=64),
    "divided": Arm(divides=True),
    "shared": Arm(),
    "shared-32": Arm(nodes=32, envs=64),
    "lost": Arm(lost=0.25),
    "late": Arm(late=0.25),
    "absent-copies": Arm(absent="copies"),
    "absent-averages": Arm(absent="averages"),
}


class Models(NamedTuple):
    """The state of all N nodes. Every array has one row per node."""

    parameters: Array
    sums: Array  # the sums of 1, x and x^2 over the observations x
    first_moment: Array
    second_moment: Array
    steps: Array


def initial_network(rng: np.random.Generator, observations: int, actions: int) -> dict[str, Any]:
    """Returns orthogonal weights for policy and critic."""

    def layer(inputs: int, outputs: int, gain: float) -> list[Array]:
        matrix = np.linalg.qr(rng.normal(size=(max(inputs, outputs), min(inputs, outputs))))[0]
        weight = matrix if inputs >= outputs else matrix.T
        return [(gain * weight).astype(np.float32), np.zeros(outputs, np.float32)]

    def layers(outputs: int, gain: float) -> list[list[Array]]:
        return [layer(observations, 64, 2**0.5), layer(64, 64, 2**0.5), layer(64, outputs, gain)]

    return {"policy": layers(actions, 0.01), "critic": layers(1, 1.0), "log_std": np.zeros(actions, np.float32)}


def mlp(layers: Any, inputs: Array, library: Any = np) -> Array:
    """Applies one network to [B, inputs], or those of N nodes to [N, B, inputs]."""
    for number, (weight, bias) in enumerate(layers):
        inputs = (library.tanh(inputs) if number else inputs) @ weight + bias[..., None, :]
    return inputs


def normalised(sums: Array, observations: Array) -> Array:
    """Normalises ``observations`` [N or 1, B, D] with each node's statistics."""
    count, total, squares = np.moveaxis(sums, 1, 0)[:, :, None]
    mean = total / count
    return np.clip((observations - mean) / np.sqrt(squares / count - mean**2 + 1e-8), -10, 10).astype(np.float32)


class Simulation:
    """Steps the environments with the model of the node that owns them."""

    def __init__(self, task: str, arm: Arm, seed: int, rng: np.random.Generator) -> None:
        import envpool

        self.envs = envpool.make_gymnasium(task, num_envs=arm.envs, seed=1000 * seed, num_threads=1)
        self.observations = self.envs.reset()[0]
        self.returns: list[float] = []
        self._arm = arm
        self._rng = rng
        self._return = np.zeros(arm.envs)
        self._discounted = np.zeros(arm.envs)
        # sums of 1, R and R^2 of the discounted returns R
        self._reward_sums = np.outer([1e-4, 0.0, 1e-4], np.ones(arm.envs))

    def collect(self, networks: Any, sums: Array) -> Array:
        """Returns each node's part [N, steps, columns]: observation, action, log-probability, value and return."""
        nodes, envs = self._arm.nodes, self._arm.envs

        def outputs(name: str, observations: Array) -> Array:
            return mlp(networks[name], normalised(sums, observations.reshape(nodes, envs // nodes, -1))).reshape(
                envs, -1
            )

        log_std = np.repeat(networks["log_std"], envs // nodes, axis=0)
        rows, rewards, ends = [], [], []
        for _ in range(BATCH // envs):
            noise = self._rng.normal(size=log_std.shape)
            actions = outputs("policy", self.observations) + np.exp(log_std) * noise
            log_probabilities = (-0.5 * noise**2 - log_std).sum(-1, keepdims=True)
            rows.append(
                np.hstack([self.observations, actions, log_probabilities, outputs("critic", self.observations)])
            )
            self.observations, reward, terminated, truncated, _ = self.envs.step(np.clip(actions, -1, 1))
            self._return += reward
            reward = self._scaled(reward)
            if len(ended := np.flatnonzero(terminated | truncated)):
                reward[ended] += GAMMA * outputs("critic", self.observations)[ended, 0] * ~terminated[ended]
                self.returns.extend(self._return[ended])
                self._return[ended] = self._discounted[ended] = 0.0
                self.observations = self.observations.copy()
                self.observations[ended] = self.envs.reset(ended.astype(np.int32))[0]
            rewards.append(reward)
            ends.append(terminated | truncated)
        next_value = outputs("critic", self.observations)[:, 0]
        advantage = np.zeros(envs)
        for t in reversed(range(len(rows))):
            value = rows[t][:, -1]
            advantage = rewards[t] + GAMMA * ~ends[t] * (next_value + LAMBDA * advantage) - value
            rows[t] = np.column_stack([rows[t], advantage + value])
            next_value = value
        return np.stack(rows, axis=1).reshape(nodes, BATCH // nodes, -1)

    def _scaled(self, reward: Array) -> Array:
        self._discounted = GAMMA * self._discounted + reward
        self._reward_sums += [np.ones_like(reward), self._discounted, self._discounted**2]
        count, total, squares = self._reward_sums.sum(1) if self._arm.shares_reward_scale else self._reward_sums
        return reward / np.sqrt(squares / count - (total / count) ** 2 + 1e-8)


def make_update(unravel: Any, size: int, arm: Arm) -> Any:
    """Returns the compiled function that makes the optimiser steps of one update on all nodes.

    Observations have ``size`` numbers.
    """
    import jax
    import jax.numpy as jnp

    def loss(parameters: Array, minibatch: Array) -> Array:
        network = unravel(parameters)
        observations, actions = minibatch[:, :size], minibatch[:, size:-4]
        old_log_probabilities, old_values, returns, advantages = minibatch[:, -4:].T
        if not arm.divides:
            advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
        noise = (actions - mlp(network["policy"], observations, jnp)) * jnp.exp(-network["log_std"])
        ratio = jnp.exp((-0.5 * noise**2 - network["log_std"]).sum(-1) - old_log_probabilities)
        objective = jnp.minimum(ratio * advantages, jnp.clip(ratio, 1 - CLIP, 1 + CLIP) * advantages)
        values = mlp(network["critic"], observations, jnp)[:, 0]
        clipped = old_values + jnp.clip(values - old_values, -CLIP, CLIP)
        return 0.25 * jnp.maximum((returns - values) ** 2, (returns - clipped) ** 2).mean() - objective.mean()

    def step(
        batches: Array, lr: float, state: tuple[Array, ...], inputs: tuple[Array, ...]
    ) -> tuple[tuple[Array, ...], None]:
        parameters, first, second, steps, mean_square = state
        indices, is_active, partners = inputs
        gradients = jax.vmap(lambda own, batch, chosen: jax.grad(loss)(own, batch[chosen]))(
            parameters, batches, indices
        )
        square = (gradients**2).sum(1, keepdims=True)
        # A node with a share of the minibatch estimates the norm of the whole from its last shares.
        mean_square = jnp.where(mean_square > 0, mean_square + (square - mean_square) / arm.nodes, square)
        norm = jnp.sqrt(mean_square / arm.nodes if arm.divides else square)
        gradients *= jnp.minimum(1.0, 0.5 / (norm + 1e-6))
        first, second, steps = 0.9 * first + 0.1 * gradients, 0.999 * second + 0.001 * gradients**2, steps + 1
        parameters -= lr * (first / (1 - 0.9**steps)) / (jnp.sqrt(second / (1 - 0.999**steps)) + 1e-5)
        if arm.divides:
            parameters = (parameters + parameters[partners]) / 2
        after = (parameters, first, second, steps, mean_square)
        return tuple(jnp.where(is_active[:, None], new, old) for new, old in zip(after, state, strict=True)), None

    def update(models: Models, batches: Array, lr: float, plan: tuple[Array, ...]) -> tuple[Array, ...]:
        state = (models.parameters, *models[2:], jnp.zeros_like(models.steps))
        return tuple(jax.lax.scan(partial(step, batches, lr), state, plan)[0][:-1])

    return jax.jit(update)


def random_pairs(rng: np.random.Generator, nodes: int) -> Array:
    """Returns each node's partner."""
    partners = np.arange(nodes)
    if nodes > 1:
        left, right = rng.permutation(nodes).reshape(2, -1)
        partners[left], partners[right] = right, left
    return partners


def plan_steps(rng: np.random.Generator, arm: Arm, counts: list[int]) -> tuple[Array, ...]:
    """Returns for each optimiser step and node: the minibatch, whether the node makes the step, and its partner."""
    size = MINIBATCH // arm.nodes if arm.divides else MINIBATCH
    length = EPOCHS * BATCH // MINIBATCH * (2 if arm.late else 1)
    indices = np.zeros((length, arm.nodes, size), np.int32)
    is_active = np.zeros((length, arm.nodes), np.bool_)
    for node, count in enumerate(counts):
        order = np.concatenate([rng.permutation(count) for _ in range(EPOCHS)]).reshape(-1, size)
        indices[: len(order), node] = order
        is_active[: len(order), node] = True
    partners = np.tile(np.arange(arm.nodes), (length, 1))
    if arm.divides:
        partners[1::2] = [random_pairs(rng, arm.nodes) for _ in range(length // 2)]
    return indices, is_active, partners


def deliver(rng: np.random.Generator, arm: Arm, parts: Array, late: list[list[Array]]) -> Iterator[Array]:
    """Yields the steps that each node learns from. ``late`` keeps each node's parts for the next batch."""
    for node in range(arm.nodes):
        received = [parts[node], *late[node]]
        late[node] = []
        for origin in range(arm.nodes):
            if origin != node and not arm.divides and rng.random() >= arm.lost:
                (late[node] if rng.random() < arm.late else received).append(parts[origin])
        yield np.concatenate(received)


def evaluate(task: str, seed: int, networks: Any, sums: Array) -> float:
    """Returns the mean return of the first node's most probable actions."""
    import envpool

    envs = envpool.make_gymnasium(task, num_envs=EVALUATION_EPISODES, seed=1000 * seed + 500, num_threads=1)
    observations = envs.reset()[0]
    returns = np.zeros(EVALUATION_EPISODES)
    is_running = np.ones(EVALUATION_EPISODES, np.bool_)
    while is_running.any():
        actions = mlp(networks["policy"], normalised(sums, observations[None]))[0]
        observations, reward, terminated, truncated, _ = envs.step(np.clip(actions, -1, 1).astype(np.float64))
        returns += is_running * reward
        is_running &= ~(terminated | truncated)
    return float(returns.mean())


def train(task: str, arm: Arm, seed: int, env_steps: int) -> dict[str, float]:
    """Returns the mean return of the episodes in the last half of the run, and that of a final evaluation."""
    import jax
    from jax.flatten_util import ravel_pytree

    rng = np.random.default_rng(seed)
    simulation = Simulation(task, arm, seed, rng)
    size = simulation.observations.shape[1]
    parameters, unravel = ravel_pytree(initial_network(rng, size, simulation.envs.action_space.shape[0]))
    parameters = np.tile(parameters, (arm.nodes, 1))
    sums = np.tile([np.ones(size), simulation.observations[0], simulation.observations[0] ** 2 + 1], (arm.nodes, 1, 1))
    models = Models(parameters, sums, 0 * parameters, 0 * parameters, np.zeros((arm.nodes, 1), np.float32))
    update = make_update(unravel, size, arm)
    unravel_all = jax.jit(jax.vmap(unravel))
    late: list[list[Array]] = [[] for _ in range(arm.nodes)]
    updates = env_steps // BATCH
    for number in range(updates):
        if number == updates // 2:
            simulation.returns.clear()
        parts = simulation.collect(jax.tree.map(np.asarray, unravel_all(models.parameters)), models.sums)
        received = list(deliver(rng, arm, parts, late))
        is_absent = bool(arm.absent) and number % 2 == 1
        if is_absent:
            received[0] = received[0][:0]
        sums = models.sums.copy()
        batches = np.zeros((arm.nodes, len(parts[0]) if arm.divides else 2 * BATCH, parts.shape[-1] + 1), np.float32)
        for node, steps in enumerate(received):
            observations, advantages = steps[:, :size], steps[:, -1] - steps[:, -2]
            if arm.divides:
                advantages = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
            inputs = normalised(sums[node, None], observations[None])[0]
            batches[node, : len(steps)] = np.column_stack([inputs, steps[:, size:], advantages])
            sums[node] += [np.full(size, len(steps)), observations.sum(0), (observations**2).sum(0)]
        lr = LR * (1 - number * BATCH / SCHEDULE_STEPS) * math.sqrt(arm.nodes if arm.divides else 1)
        parameters, *optimizer = map(
            np.array, update(models, batches, lr, plan_steps(rng, arm, [len(steps) for steps in received]))
        )
        models = Models(parameters, sums, *optimizer)
        if is_absent and arm.absent == "copies":
            donor = rng.integers(1, arm.nodes)
            for array in models:
                array[0] = array[donor]
        for _ in range(8 if arm.divides else 2):
            partners = random_pairs(rng, arm.nodes)
            for array in (models.parameters, models.sums):
                array[:] = (array + array[partners]) / 2
    networks = jax.tree.map(np.asarray, unravel_all(models.parameters))
    return {
        "last_half": round(float(np.mean(simulation.returns)), 1),
        "evaluation": round(evaluate(task, seed, networks, models.sums), 1),
    }


def ratio_interval(pairs: list[Array]) -> Array:
    """Returns the 5th percentile, the value and the 95th percentile of a ratio of two arms, as [3, measures].

    ``pairs`` has each task's results as [seeds, 2 arms, measures]. The ratio is the mean, over the tasks, of the ratio
    of the arms' means. The percentiles come from a bootstrap over each task's seeds.
    """

    def ratio(samples: list[Array]) -> Array:
        return np.mean([np.divide(*sample.mean(0)) for sample in samples], axis=0)

    rng = np.random.default_rng(0)
    low, high = np.percentile(
        [ratio([rng.choice(pair, len(pair)) for pair in pairs]) for _ in range(RESAMPLES)], [5, 95], axis=0
    )
    return np.array([low, ratio(pairs), high])


def report(rows: list[dict[str, Any]]) -> None:
    """Prints the mean and standard error of every task and arm, and the ratios of the arm "shared" to the others."""
    results: dict[tuple[str, str], dict[int, list[float]]] = defaultdict(dict)
    for row in rows:
        results[row["task"], row["arm"]][row["seed"]] = [row["last_half"], row["evaluation"]]
    print("| task | arm | seeds | last half | final evaluation |\n|---|---|---|---|---|")
    pairs = defaultdict(list)
    for (task, arm), by_seed in sorted(results.items()):
        values = list(by_seed.values())
        errors = np.std(values, axis=0, ddof=1) / math.sqrt(len(values)) if len(values) > 1 else [math.nan] * 2
        cells = [f"{mean:,.0f} ± {error:,.0f}" for mean, error in zip(np.mean(values, axis=0), errors, strict=True)]
        print(f"| {task} | {arm} | {len(values)} | {' | '.join(cells)} |")
        shared = results.get((task, "shared"), {})
        if arm != "shared" and len(seeds := sorted(shared.keys() & by_seed.keys())) > 1:
            pairs[arm].append(np.array([[shared[seed], by_seed[seed]] for seed in seeds]))
    print("\n| shared divided by | tasks | last half (90 % interval) | final evaluation |\n|---|---|---|---|")
    for arm, of_tasks in pairs.items():
        cells = [f"{value:.2f} ({low:.2f} to {high:.2f})" for low, value, high in ratio_interval(of_tasks).T]
        print(f"| {arm} | {len(of_tasks)} | {' | '.join(cells)} |")


def main() -> None:
    """Makes the runs that the command line names, or reports them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["run", "report"])
    parser.add_argument("tasks", nargs="*", default=["Hopper-v4"])
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=["one", "central", "divided", "shared"])
    parser.add_argument("--seeds", nargs="+", type=int, default=range(1001, 1021))
    parser.add_argument("--env-steps", type=int, default=250_000)
    parser.add_argument("--out", type=Path, default=Path("examples/docs/results/shared-batch-laboratory.jsonl"))
    options = parser.parse_args()
    rows = [json.loads(line) for line in options.out.read_text().splitlines()] if options.out.exists() else []
    if options.command == "report":
        report([row for row in rows if row["env_steps"] == options.env_steps])
        return
    for seed in options.seeds:
        for task in options.tasks:
            for arm in options.arms:
                run = {"task": task, "arm": arm, "seed": seed, "env_steps": options.env_steps}
                if not any(run.items() <= row.items() for row in rows):
                    line = json.dumps(run | train(task, ARMS[arm], seed, options.env_steps))
                    print(line, flush=True)
                    with options.out.open("a") as file:
                        print(line, file=file)


if __name__ == "__main__":
    main()
