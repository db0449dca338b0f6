"""The plans of machines with 2 to 128 cores."""

from contextlib import closing
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from tests.environments.pools import environment_spec
from zpala.cluster import local_planner
from zpala.config.precedence import load_config
from zpala.environments.settings import SimulatorProfile
from zpala.node.setup import preflight
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.machine_facts import device_for, learning_of, this_machine
from zpala.node.setup.machine_plan import (
    Learning,
    Machine,
    MachinePlan,
    Workload,
    memory_needed,
    plan_machine,
    plan_node,
)
from zpala.node.setup.plan_messages import describe_cost, describe_idle_cores
from zpala.runs.directory import ResumeMode
from zpala.runs.manifest import make_manifest

GB = 10**9
BREAKOUT = {"environment.id": "ALE/Breakout-v5"}
PPO = {"algorithm.name": "ppo"}
SAC = {"preset": "sac-simulator"}
VECTOR = SimulatorProfile(step_s=0.0, computes=True)
ONE_MS = SimulatorProfile(step_s=0.001, computes=True, can_share=True)
COMPUTES = SimulatorProfile(step_s=0.05, computes=True, can_share=True)
UNSHARED = SimulatorProfile(step_s=0.05, computes=True)
WAITS = SimulatorProfile(step_s=0.05)
# The settings, and the preflight check's workers and profile.
TASKS: dict[str, tuple[dict[str, Any], int, SimulatorProfile]] = {
    "breakout": (BREAKOUT, 0, VECTOR),
    "dqn, atari": ({"preset": "dqn-atari"}, 0, VECTOR),
    "a2c, cartpole": ({}, 0, VECTOR),
    "ppo, cartpole": (PPO, 0, VECTOR),
    "a2c, 1 ms": ({}, 0, ONE_MS),
    "ppo, 1 ms": (PPO, 0, ONE_MS),
    "sac, 1 ms": (SAC, 0, ONE_MS),
    "a2c, computes": ({}, 16, COMPUTES),
    "ppo, computes": (PPO, 16, COMPUTES),
    "a2c, unshared": ({}, 16, UNSHARED),
    "ppo, unshared": (PPO, 16, UNSHARED),
    "a2c, waits": ({}, 16, WAITS),
    "ppo, waits": (PPO, 16, WAITS),
}
MACHINES = [Machine(cores, gpus, 4 * cores * GB) for cores, gpus in [(2, 0), (8, 0), (32, 0), (128, 0)]]
MACHINES += [Machine(cores, gpus, 4 * cores * GB) for cores, gpus in [(8, 1), (32, 1), (128, 4)]]
# Nodes, and each node's threads and workers, on each of the ``MACHINES``.
PLANS = {
    "breakout": "2 1 0 | 8 1 0 | 16 2 0 | 16 8 0 | 1 8 0 | 1 32 0 | 4 32 0",
    "dqn, atari": "1 2 0 | 4 2 0 | 16 2 0 | 16 8 0 | 4 2 0 | 4 8 0 | 16 8 0",
    "a2c, cartpole": "2 1 0 | 8 1 0 | 16 1 0 | 16 1 0 | 4 1 0 | 4 1 0 | 16 1 0",
    "ppo, cartpole": "1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0",
    "a2c, 1 ms": "2 1 0 | 8 1 0 | 16 1 0 | 16 1 8 | 4 1 0 | 4 1 8 | 16 1 8",
    "ppo, 1 ms": "2 1 0 | 4 1 0 | 4 1 8 | 4 1 16 | 4 1 0 | 4 1 8 | 4 1 16",
    "sac, 1 ms": "1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0 | 1 1 0",
    "a2c, computes": "1 1 2 | 2 1 4 | 8 1 4 | 16 1 8 | 2 1 4 | 4 1 8 | 16 1 8",
    "ppo, computes": "1 1 2 | 2 1 4 | 4 1 8 | 4 1 16 | 2 1 4 | 4 1 8 | 4 1 16",
    "a2c, unshared": "1 1 8 | 1 1 8 | 2 1 16 | 8 1 16 | 1 1 8 | 2 1 16 | 8 1 16",
    "ppo, unshared": "1 1 2 | 1 1 8 | 2 1 16 | 4 1 16 | 1 1 8 | 2 1 16 | 4 1 16",
    "a2c, waits": "4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16",
    "ppo, waits": "4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16 | 4 1 16",
}
LARGE = Machine(32, 0, 128 * GB)

spec_of = cache(environment_spec)  # Loading a game takes much longer than a case.


def workload_of(task: str, settings: dict[str, Any] | None = None) -> Workload:
    own_settings, workers, simulator = TASKS[task]
    budget = {} if "run.time" in (settings or {}) else {"run.total_env_steps": 10_000_000}
    config = load_config(None, {**budget, **own_settings, **(settings or {})})
    return Workload(config, spec_of(config.environment.id), workers, simulator)


def learning_on(machine: Machine, workload: Workload) -> Learning:
    algorithm = create_algorithm(workload.config, workload.spec, 0, torch.device("cpu"))
    return learning_of(workload.config, workload.spec, algorithm, machine)


def plan_of(workload: Workload, machine: Machine = LARGE, nodes: int | None = None) -> MachinePlan:
    return plan_machine(machine, workload, learning_on(machine, workload), nodes)


@pytest.mark.parametrize("task", TASKS)
def test_the_plans_of_small_and_large_machines(task: str) -> None:
    plans = [plan_of(workload_of(task), machine) for machine in MACHINES]
    assert " | ".join(f"{plan.nodes} {plan.node.threads} {plan.node.started_workers}" for plan in plans) == PLANS[task]


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("gpus", [0, 2])
def test_no_plan_exceeds_the_memory_or_computes_on_more_cores_than_there_are(task: str, gpus: int) -> None:
    workload = workload_of(task)
    learning = learning_on(Machine(1, gpus, 0), workload)
    for cores in range(1, 130):
        for memory_gb in (8, 24, 256):
            machine = Machine(cores, gpus, memory_gb * GB)
            plan = plan_machine(machine, workload, learning)
            assert memory_needed(plan, machine, workload, learning) < machine.memory_bytes
            if task == "a2c, unshared" and cores < 8:  # It would learn worse from less than half of its batch.
                assert (plan.nodes, plan.node.started_workers) == (1, 8)
            elif workload.simulator.computes:  # A node's threads and its workers take turns.
                assert plan.nodes * max(plan.node.threads, plan.node.started_workers) <= cores


def test_sixteen_nodes_of_pala_play_four_games_each() -> None:
    assert plan_of(workload_of("breakout")).node.environments == 4


@pytest.mark.parametrize(
    ("task", "settings", "nodes"),
    [
        ("breakout", {"run.total_env_steps": 1_000_000}, 1),
        ("breakout", {"run.total_env_steps": 2_500_000}, 4),
        ("breakout", {"run.total_env_steps": 2_500_000, "run.time": "1h"}, 4),
        ("breakout", {"run.total_env_steps": 100_000, "preset": "gala"}, 4),
        ("a2c, 1 ms", {"run.total_env_steps": 100_000}, 4),
    ],
)
def test_a_budget_in_steps_limits_the_nodes_and_more_get_their_cost(task, settings, nodes):
    workload = workload_of(task, settings)
    machine = Machine(16, 0, 64 * GB)
    learning = learning_on(machine, workload)
    assert plan_machine(machine, workload, learning).nodes == nodes
    assert not describe_cost(nodes, machine, workload, learning)
    assert "--total-env-steps 5000000" in describe_cost(8, machine, workload, learning)[0]


@pytest.mark.parametrize(
    ("task", "settings"),
    [("breakout", {"run.time": "10m"}), ("breakout", {"run.target_return": 100}), ("ppo, computes", {})],
)
def test_nodes_have_no_cost_in_steps_with_a_time_a_target_or_a_shared_batch(task, settings):
    workload = workload_of(task, settings)
    assert not describe_cost(32, LARGE, workload, learning_on(LARGE, workload))


@pytest.mark.parametrize(("gpus", "nodes", "advises"), [(8, 8, True), (1, 8, True), (8, 2, False), (0, 8, False)])
def test_many_gpu_nodes_get_the_advice_of_a_study(gpus, nodes, advises):
    workload = workload_of("breakout", {"run.time": "1h"})
    machine = Machine(128, gpus, 512 * GB)
    assert ("--seeds" in "".join(describe_cost(nodes, machine, workload, learning_on(machine, workload)))) == advises


def test_a_budget_in_steps_that_leaves_a_few_cores_idle_names_the_alternatives():
    workload = workload_of("breakout", {"run.total_env_steps": 2_500_000})
    machine = Machine(16, 0, 64 * GB)
    plan = plan_of(workload, machine)
    (line,) = describe_idle_cores(plan, plan, machine, workload, "")
    assert all(words in line for words in ("4 of 16 cores", "--time", " -n"))


def test_a_short_time_gets_fewer_nodes_than_a_long_one() -> None:
    short, long = (plan_of(workload_of("a2c, 1 ms", {"run.time": time})) for time in ("5s", "1h"))
    assert short.nodes < long.nodes
    assert "--time" in short.limit


@pytest.mark.parametrize("algorithm", ["a2c", "nstep_q", "ppo", "dqn"])
@pytest.mark.parametrize("budget", [5_000, 450_000, 10**7])
def test_a_step_of_a_millisecond_gets_half_of_the_cores(algorithm: str, budget: int) -> None:
    plan = plan_of(workload_of("a2c, 1 ms", {"algorithm.name": algorithm, "run.total_env_steps": budget}))
    assert plan.nodes * max(1, plan.node.started_workers) >= 16 or "update" in plan.limit


@pytest.mark.parametrize(
    ("task", "settings", "nodes", "named"),
    [
        ("ppo, cartpole", {}, 1, "update"),
        ("sac, 1 ms", {}, 1, "update"),
        ("ppo, 1 ms", {"network.hidden_sizes": [1024, 1024]}, 1, "update"),
        ("ppo, computes", {}, 4, "--num-envs"),
        ("a2c, cartpole", {}, 16, "16 nodes"),
        ("a2c, cartpole", {"run.deterministic": True}, 1, "deterministic"),
        ("a2c, cartpole", {"gossip.enabled": False}, 1, "gossip.enabled"),
        ("dqn, atari", {"algorithm.capacity": 2_000_000}, 4, "memory"),
    ],
)
def test_a_plan_names_its_limit(task: str, settings: dict[str, Any], nodes: int, named: str) -> None:
    plan = plan_of(workload_of(task, settings))
    assert plan.nodes == nodes
    assert named in plan.limit


@pytest.mark.parametrize("machine", [MACHINES[0], LARGE])
def test_the_preset_gala_gets_the_four_nodes_of_its_learning_rate(machine: Machine) -> None:
    assert plan_of(workload_of("breakout", {"preset": "gala"}), machine).nodes == 4


@pytest.mark.parametrize(
    ("settings", "nodes", "environments"),
    [
        ({}, 1, 4),
        ({"algorithm.name": "dqn"}, 1, 4),
        ({"algorithm.share_steps": False}, 1, 8),
        ({"algorithm.name": "a2c"}, 1, 8),
        ({"algorithm.name": "a2c"}, 4, 2),
        ({"environment.num_envs": 16}, 1, 16),
        ({"preset": "ppo-cartpole"}, 1, 8),
        ({"preset": "cartpole"}, 1, 16),  # PPO doesn't use the values for A2C.
        ({"node.num_envs": 9}, 1, 9),
        ({"environment.workers": 16}, 1, 16),
        ({"run.deterministic": True}, 1, 16),
    ],
)
def test_simulators_that_need_a_process_and_a_core_fit_the_cores_unless_their_number_is_given(
    tmp_path: Path, settings: dict[str, Any], nodes: int, environments: int
) -> None:
    workload = workload_of("ppo, unshared", settings)
    file = tmp_path / "config.toml"
    file.write_text(workload.config.to_toml())
    for config in (workload.config, load_config(file, {})):  # The nodes of a launch and of a resume read the file.
        node = plan_node(workload._replace(config=config), cores=4 // nodes, run_nodes=nodes)
        assert node.environments == environments
        assert node.workers >= environments, "no two simulators share a process"
        assert config.values()["environment.num_envs"] == workload.config.environment.num_envs


def test_fast_simulators_that_need_a_process_keep_their_number() -> None:
    workload = workload_of("ppo, unshared")._replace(simulator=SimulatorProfile(step_s=0.0001, computes=True))
    assert plan_node(workload, cores=2, run_nodes=1).environments == 16


def test_large_simulators_get_fewer_nodes() -> None:
    workload = workload_of("a2c, waits")._replace(simulator=WAITS.model_copy(update={"memory_bytes": 3 * GB}))
    assert plan_of(workload).nodes == 2


@pytest.mark.parametrize("simulator", [ONE_MS.model_copy(update={"computes": False}), SimulatorProfile()])
def test_a_simulator_that_may_wait_without_workers_gets_four_nodes_on_two_cores(simulator: SimulatorProfile) -> None:
    workload = workload_of("a2c, 1 ms", {"run.total_env_steps": 5000})._replace(simulator=simulator)
    assert plan_of(workload, MACHINES[0]).nodes == 4


@pytest.mark.parametrize(("cores", "nodes", "environments"), [(2, 1, 1), (8, 1, 2), (96, 2, 12)])
def test_simulators_with_several_cores_fill_the_machine(cores: int, nodes: int, environments: int) -> None:
    workload = workload_of("ppo, waits", {"environment.cores": 4})._replace(simulator=SimulatorProfile(computes=True))
    workload = workload._replace(config=workload.config.with_workers(16))
    plan = plan_of(workload, Machine(cores, 0, 128 * GB))
    assert (plan.nodes, plan.node.environments) == (nodes, environments)


def test_the_users_numbers_win() -> None:
    workload = workload_of("breakout", {"node.threads": 5, "node.num_envs": 3})
    assert plan_of(workload, nodes=20) == (20, (3, 5, 0, 1), "")
    assert plan_of(workload).nodes == 6, "the nodes have room for their threads"
    assert plan_node(workload_of("breakout"), cores=2, run_nodes=16, in_hosts=9).environments == 9
    assert plan_node(workload_of("ppo, unshared"), cores=2, run_nodes=1, in_hosts=9).environments == 9
    given_workers = workload_of("ppo, waits", {"environment.workers": 7})._replace(workers=7)
    assert plan_of(given_workers, MACHINES[0]).node.workers == 7


@pytest.mark.parametrize(
    ("task", "cores", "nodes", "advice"),
    [
        ("breakout", 32, 1, "29 of 32 cores will be idle. Add nodes"),
        ("breakout", 32, 16, ""),
        ("breakout", 2, 1, ""),
        ("a2c, 1 ms", 32, 16, ""),
        ("a2c, waits", 32, 1, ""),
        ("ppo, cartpole", 32, 1, "31 of 32 cores will be idle, because the update limits the run"),
        ("ppo, cartpole", 32, 2, "30 of 32 cores will be idle"),
    ],
)
def test_advice_is_given_if_most_cores_are_idle(task: str, cores: int, nodes: int, advice: str) -> None:
    workload = workload_of(task)
    machine = LARGE._replace(cores=cores)
    plans = plan_of(workload, machine, nodes), plan_of(workload, machine)
    lines = describe_idle_cores(*plans, machine, workload, "Add nodes")
    assert "".join(lines).removeprefix("plan: about ") == advice


@pytest.mark.parametrize(("device", "gpus"), [("auto", 3), ("cuda", 3), ("cuda:1", 1)])
def test_the_device_setting_limits_the_gpus(device: str, gpus: int) -> None:
    assert this_machine(load_config(None, {"node.device": device}), 3).gpus == gpus


@pytest.mark.parametrize(
    ("task", "settings", "device"),
    [
        ("breakout", {}, "auto"),
        ("a2c, cartpole", {}, "cpu"),
        ("sac, 1 ms", {}, "cpu"),
        ("a2c, cartpole", {"network.hidden_sizes": [1024, 1024]}, "auto"),
        ("a2c, cartpole", {"node.device": "cuda"}, "cuda"),
    ],
)
def test_small_networks_for_vectors_stay_on_the_cpu(task: str, settings: dict[str, Any], device: str) -> None:
    workload = workload_of(task, settings)
    assert device_for(workload.config, workload.spec) == device


@pytest.mark.parametrize(
    ("cores", "gpus", "settings", "expected"),
    [
        (16, 1, {}, "1 node, 96 games, 3 groups"),
        (4, 1, {}, "1 node, 32 games, 2 groups"),
        (16, 1, {"environment.num_envs": 128}, "1 node, 128 games, 4 groups"),
        (2, 1, {}, "1 node, 16 games, 2 groups"),
        (64, 2, {}, "2 node, 64 games, 2 groups"),
        (128, 8, {}, "8 node, 64 games, 2 groups"),
        (16, 1, {"environment.num_envs": 48}, "1 node, 48 games, 2 groups"),
        (16, 1, {"environment.num_envs": 16}, "1 node, 16 games, 2 groups"),
        (16, 1, {"run.deterministic": True}, "1 node, 16 games, 2 groups"),
        (16, 1, {"algorithm.envs_per_step": None}, "4 node, 8 games, 2 groups"),
        (16, 0, {}, "16 node, 4 games, 1 groups"),
    ],
)
def test_a_gpu_gets_one_node_with_enough_games(cores: int, gpus: int, settings: dict[str, Any], expected: str) -> None:
    plan = plan_of(workload_of("breakout", settings), Machine(cores, gpus, 128 * GB))
    assert f"{plan.nodes} node, {plan.node.environments} games, {plan.node.groups} groups" == expected


@pytest.mark.parametrize(
    ("settings", "games"),
    [
        ({"run.total_env_steps": 600_000}, 16),
        ({"run.total_env_steps": 2_500_000}, 32),
        ({"run.time": "1m"}, 64),
        ({"run.total_env_steps": 600_000, "algorithm.hold_steps": False}, 64),
    ],
)
def test_eight_gpu_nodes_spend_a_small_budget_on_fewer_games(settings, games):
    assert plan_node(workload_of("breakout", settings), 16, 8, has_gpu=True).environments == games


def test_a_batched_simulator_gets_one_node_on_a_machine_and_on_ray(monkeypatch):
    workload = workload_of("a2c, cartpole", {"preset": "batched"})
    workload = workload._replace(spec=replace(workload.spec, is_batched=True))
    assert plan_of(workload).nodes == 1
    monkeypatch.setattr(local_planner, "free_room", lambda cpus, gpus: (8, 128 * GB))
    assert local_planner.nodes_on_ray(workload.config, SimpleNamespace(**workload._asdict()), 1, 0.0) == 1


@pytest.mark.slow
def test_a_resumed_node_plans_with_the_first_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    config = load_config(None, {"environment.id": "tests.environments.test_preflight:Sleeps"})
    earlier = make_manifest(config, None).model_copy(update={"workers": 16, "simulator": COMPUTES})
    monkeypatch.setattr(preflight, "earlier_manifest", lambda config, resume: earlier)
    with closing(preflight.check_environment(config, 0, ResumeMode.AUTO, keep=True)) as result:
        assert (result.workers, result.simulator) == (16, COMPUTES)
        assert result.kept is None, "its worker has one instance, and those of the plan may have several"
