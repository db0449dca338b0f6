"""The plans of studies on machines with 2 to 64 cores."""

import pytest

from tests.node.test_machine_plan import GB, learning_on, workload_of
from zpala.cluster.study.plan import Demand, StudyPlan, cores_for_equal_environments, plan_nodes, plan_study
from zpala.node.setup.machine_plan import Machine

MACHINES = [Machine(cores, gpus, 4 * cores * GB) for cores, gpus in [(2, 0), (16, 0), (64, 0)]]
MACHINES += [Machine(cores, gpus, 4 * cores * GB) for cores, gpus in [(16, 1), (64, 1), (64, 4)]]
# For a task and a number of runs: the runs at a time, their nodes, and each node's cores, on each of the ``MACHINES``.
PLANS = {
    ("breakout", 2): "2 1 1 | 2 8 1 | 2 16 2 | 2 1 8 | 2 1 32 | 2 2 16",
    ("breakout", 4): "2 1 1 | 4 4 1 | 4 16 1 | 2 1 8 | 4 1 16 | 4 1 16",
    ("breakout", 18): "2 1 1 | 16 1 1 | 18 3 1 | 2 1 8 | 4 1 16 | 8 1 8",
    ("breakout", 100): "2 1 1 | 16 1 1 | 64 1 1 | 2 1 8 | 4 1 16 | 8 1 8",
    ("ppo, cartpole", 18): "2 1 1 | 16 1 1 | 18 1 3 | 4 1 4 | 4 1 16 | 16 1 4",
    ("ppo, unshared", 18): "1 1 2 | 1 1 16 | 4 1 16 | 1 1 16 | 4 1 16 | 4 1 16",
}


def demand_of(task, runs, machine, nodes=None):
    workload = workload_of(task)
    return Demand(machine, workload, learning_on(machine, workload), runs, nodes)


@pytest.mark.parametrize(("task", "runs"), PLANS)
def test_runs_fill_the_machine_before_nodes_do(task, runs):
    plans = []
    demand = demand_of(task, runs, MACHINES[0])
    for machine in MACHINES:
        nodes = plan_nodes([demand._replace(machine=machine)])
        plan = plan_study([demand._replace(machine=machine, nodes=nodes)])
        plans.append(f"{plan.runs} {nodes} {plan.cores_per_node}")
    assert " | ".join(plans) == PLANS[task, runs]


@pytest.mark.parametrize(("machine", "runs"), [(MACHINES[4], 1), (MACHINES[5], 4)])
def test_runs_with_a_budget_in_time_share_no_gpu(machine, runs):
    demand = demand_of("breakout", 9, machine)
    demand = demand._replace(workload=demand.workload._replace(config=demand.workload.config.with_run(time="10m")))
    assert plan_nodes([demand]) == 1
    assert plan_study([demand._replace(nodes=1)]) == StudyPlan(runs, runs, 64 // runs)


def test_all_runs_get_the_nodes_that_suit_the_least_scalable_one():
    demands = [demand_of(task, 1, MACHINES[1]) for task in ("breakout", "ppo, cartpole")]
    assert (plan_nodes(demands[:1]), plan_nodes(demands)) == (16, 1)


def test_memory_the_user_and_earlier_runs_limit_the_runs_at_a_time():
    demand = demand_of("breakout", 18, MACHINES[1], nodes=1)
    assert 1 < plan_study([demand._replace(machine=Machine(16, 0, 3 * GB))]).slots < 8
    assert plan_study([demand], parallel=2) == StudyPlan(2, 2, 8)
    assert plan_study([demand], cores_per_node=4) == StudyPlan(4, 4, 4)
    assert plan_study([demand._replace(runs=1)], cores_per_node=4) == StudyPlan(1, 1, 4)


def test_the_nodes_of_all_variants_get_equal_cores():
    demands = [demand_of("breakout", 1, MACHINES[1], nodes) for nodes in (1, 4)]
    assert plan_study(demands) == StudyPlan(2, 5, 3)
    assert plan_study(demands, parallel=1) == StudyPlan(1, 4, 4)


@pytest.mark.parametrize(("gpus", "cores", "kept"), [(0, 4, None), (1, 4, 4), (1, 16, 12)])
def test_later_commands_keep_the_cores_that_decide_the_number_of_games(gpus, cores, kept):
    demand = demand_of("breakout", 4, Machine(16, gpus, 64 * GB), nodes=1)
    assert cores_for_equal_environments([demand], cores) == kept
