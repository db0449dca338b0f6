"""Trains without any tuning on real simulators, and compares the returns with those of conventional controllers.

    pip install --group suite
    python -m tests.benchmarks.suite run                     # all runs that the data file lacks, at any commit
    python -m tests.benchmarks.suite run reactor --arms sac-simulator ppo --simulators 32 --nodes 4
    python -m tests.benchmarks.suite report

The film needs a clone of beacon in ./beacon, as examples/falling_film.py says. Burgers needs another commit:

    git clone https://github.com/jviquerat/beacon beacon-9e6e205 && git -C beacon-9e6e205 checkout 9e6e205
    sed -i.orig 's/sigma, 1)/sigma)/' beacon-9e6e205/beacon/burgers/burgers.py    # for NumPy 2.4

All arms play the same episodes, with greedy actions. zpala's last model also plays with sampled ones.
"""

import argparse
import importlib
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import torch

import zpala
from tests.benchmarks.nodes import LocalNodes, time_spent
from tests.benchmarks.results import (
    RESULTS,
    ROOT,
    Result,
    append_result,
    commits,
    markdown_table,
    median_and_range,
    number,
    read_results,
    select,
    source_commit,
)
from zpala.runs.checkpoints import Checkpoint, load_checkpoint
from zpala.runs.trained_models import Parameters

DATA = RESULTS / "suite.jsonl"
HERE = "tests.benchmarks.suite"
RUN_LIMIT_S = 6 * 3600.0
EVALUATION_SEED = 900_000
CHECKPOINT_INTERVAL_S = 1.5
OPTIONS = {
    "sac-simulator": ("--preset", "sac-simulator"),
    "a2c": (),
    "ppo": ("--algorithm", "ppo"),
}
ARMS = ("random", "controller", *OPTIONS, "sb3-sac", "sb3-ppo")
GOALS = {"reactor": -10.6, "film": -0.65}  # the returns at which numbers of simulators are compared

Act = Callable[[Any], Any]  # from an observation to an action


@dataclass(frozen=True, slots=True)
class Task:
    """An environment, and the env_steps after which a model plays ``episodes``. The last of these ``marks`` ends a run.

    Only the preset gets the ``action_memory``.
    """

    env: str
    marks: tuple[int, ...]
    episodes: int
    controller: str = ""
    action_memory: bool = False
    args: Mapping[str, str] = field(default_factory=dict)


TASKS = {
    "reactor": Task(
        "examples.reactor:make", (250, 500, 750, 1_000, 1_500, 2_000, 3_000, 5_000, 10_000), 5, "examples.reactor:PI"
    ),
    "ponds": Task(f"{HERE}.ponds:Ponds", (250, 500, 1_500, 3_000, 5_000, 10_000), 1, f"{HERE}.ponds:equal_filling"),
    "motor": Task(f"{HERE}.motor:make", (1_500, 3_000, 5_000, 10_000, 20_000), 10, f"{HERE}.motor:PI"),
    "film": Task(
        "examples.falling_film:FallingFilm",
        (10_000, 20_000, 30_000, 40_000, 50_000),
        8,
        action_memory=True,
        args={"beacon": str(ROOT / "beacon")},
    ),
    "burgers": Task(
        f"{HERE}.channel:Burgers",
        (5_000, 10_000, 20_000),
        5,
        action_memory=True,
        args={"beacon": str(ROOT / "beacon-9e6e205")},
    ),
    "halfcheetah": Task("HalfCheetah-v5", (4_000, 8_000, 12_000, 16_000), 5),
    "hopper": Task("Hopper-v5", (12_500, 25_000, 37_500, 50_000), 10),
}


def imported(name: str) -> Any:
    module, attribute = name.split(":")
    return getattr(importlib.import_module(module), attribute)


def create(task: Task) -> Any:
    return imported(task.env)(**task.args) if ":" in task.env else gymnasium.make(task.env)


def mean_return(task: Task, begin: Callable[[], Act]) -> float:
    """Plays the task's episodes. ``begin`` returns the function that acts in a new episode."""
    env = create(task)
    total = 0.0
    for seed in range(EVALUATION_SEED, EVALUATION_SEED + task.episodes):
        random.seed(seed)
        np.random.seed(seed)  # Some of the simulators use the global generators.
        observation, _ = env.reset(seed=seed)
        act = begin()
        has_ended = False
        while not has_ended:
            observation, reward, terminated, truncated, _ = env.step(act(observation))
            total += float(reward)
            has_ended = terminated or truncated
    env.close()
    return float(f"{total / task.episodes:.4g}")


def play_without_learning(task: Task, arm: str) -> Result:
    if arm == "random":
        space = create(task).action_space
        space.seed(0)
        result = mean_return(task, lambda: lambda observation: space.sample())
    else:
        controller = imported(task.controller)
        result = mean_return(task, controller if isinstance(controller, type) else lambda: controller)
    return {"curve": [(0, result)]}


def play_models(task: Task, run: Path, models: Sequence[Parameters], *, stochastic: bool = False) -> Iterator[float]:
    policy = zpala.load_policy(run, stochastic=stochastic, trust=True)

    def begin() -> Act:
        policy.reset()
        return policy

    for model in models:
        policy.module.load_state_dict({name: torch.tensor(array) for name, array in model.items()})
        yield mean_return(task, begin)


def worst_episode(run: Path) -> float | None:
    """Returns the lowest return of a whole episode of training, if the run has a log of its steps."""
    try:
        steps = zpala.Run(run).steps()
    except zpala.RunDirectoryError:
        return None
    beginnings = np.flatnonzero(steps["step"] == 0)
    returns = np.add.reduceat(steps["reward"].astype(np.float64), beginnings)
    has_ended = np.logical_or.reduceat(steps["terminated"] | steps["truncated"], beginnings)
    return float(f"{returns[has_ended].min():.4g}") if has_ended.any() else None


def collect_models(nodes: LocalNodes) -> dict[int, Checkpoint]:
    """Waits for the end of the run. Returns the first node's checkpoints by their learned env_steps."""
    models = {}
    deadline = time.monotonic() + RUN_LIMIT_S
    is_running = True
    while is_running and time.monotonic() < deadline:
        time.sleep(CHECKPOINT_INTERVAL_S)
        for node in nodes.running.values():
            node.read_on()
        is_running = any(node.running() for node in nodes.running.values())
        with suppress(zpala.Error, OSError):  # It has no checkpoint yet, or has just replaced it.
            checkpoint = load_checkpoint(nodes.directory(0))
            models[checkpoint.state["marks"]["learned"] or checkpoint.state["cluster_env_steps"]] = checkpoint
    for node in nodes.running.values():
        if node.end():
            raise RuntimeError(f"a node has failed:\n{node.text}")
    return models


def train_zpala(task: Task, run: Result) -> Result:
    """Trains with real nodes. For each mark, the last checkpoint that has learned from no more env_steps plays."""
    arm: str = run["arm"]
    options: list[object] = [*OPTIONS[arm]]
    options += ["--env", task.env, "--total-env-steps", task.marks[-1], "--seed", run["seed"]]
    options += [f"--env-arg={name}={value}" for name, value in task.args.items()]
    if task.action_memory and arm == "sac-simulator" and "environment.action_memory=false" not in run["settings"]:
        options.append("--action-memory")
    options += [f"--set={setting}" for setting in run["settings"]]
    options.append(f"--set=run.checkpoint_interval_s={CHECKPOINT_INTERVAL_S}")
    count = run["nodes"]
    with LocalNodes([f"envs={run['simulators'] // count}" if run["simulators"] else ""] * count) as nodes:
        for rank in range(count):
            nodes.start(rank, *options, "--wait-for", count, PYTHONPATH=str(ROOT))
        models = collect_models(nodes)
        chosen = {max(env_steps for env_steps in [0, *models] if env_steps <= mark) for mark in task.marks[:-1]}
        marks = sorted({*chosen, max(models)} - {0})
        returns = play_models(task, nodes.directory(0), [models[env_steps].model for env_steps in marks])
        return {
            "curve": list(zip(marks, returns, strict=True)),
            "sampled": next(play_models(task, nodes.directory(0), [models[marks[-1]].model], stochastic=True)),
            "spent": time_spent(nodes.rows(0)),
            "worst": worst_episode(nodes.folder / "run"),
            "optimizer_steps": [models[env_steps].state["optimizer_steps"] for env_steps in marks],
        }


def train_stable_baselines3(task: Task, run: Result) -> Result:
    """Trains with the library's defaults. Only the last model plays, since some simulators exist once in a process."""
    import stable_baselines3

    env = create(task)
    algorithm = getattr(stable_baselines3, run["arm"].removeprefix("sb3-").upper())
    began = time.monotonic()
    model = algorithm("MlpPolicy", env, seed=run["seed"]).learn(task.marks[-1])
    time_s = round(time.monotonic() - began, 1)
    env.close()
    greedy = mean_return(task, lambda: lambda observation: model.predict(observation, deterministic=True)[0])
    return {"curve": [(model.num_timesteps, greedy)], "spent": {"time_s": time_s}}


def planned_runs(options: argparse.Namespace) -> Iterator[Result]:
    """Yields the runs of the command line, all first seeds before the second ones."""
    for seed in options.seeds:
        for name in options.tasks:
            for arm in options.arms:
                run = {"task": name, "arm": arm, "seed": 0, "simulators": 0, "nodes": 1, "settings": []}
                if arm in OPTIONS:
                    run |= {"simulators": options.simulators, "nodes": options.nodes, "settings": options.set}
                if arm not in ("random", "controller"):
                    yield run | {"seed": seed}
                elif arm == "random" or TASKS[name].controller:
                    yield run


def task_of(run: Result) -> Task:
    """Returns the run's task. If the run sets another budget, the marks move in proportion."""
    task = TASKS[run["task"]]
    settings = dict(setting.split("=", 1) for setting in run["settings"])
    budget = int(settings.get("run.total_env_steps", task.marks[-1]))
    return replace(task, marks=tuple(mark * budget // task.marks[-1] for mark in task.marks))


def make_run(run: Result) -> Result:
    task = task_of(run)
    if run["arm"] in OPTIONS:
        return train_zpala(task, run)
    if run["arm"].startswith("sb3-"):
        return train_stable_baselines3(task, run)
    return play_without_learning(task, run["arm"])


def plain_runs(results: Sequence[Result], **fields: object) -> list[Result]:
    """Returns the runs that have ``fields``, and no further options."""
    return select(results, **({"simulators": 0, "nodes": 1, "settings": []} | fields))


def final_returns(results: Sequence[Result], **fields: object) -> list[float]:
    return [run["curve"][-1][1] for run in plain_runs(results, **fields)]


def table(results: Sequence[Result]) -> str:
    arms = ("random", "controller", "sac-simulator")
    rows = []
    for name, task in TASKS.items():
        returns = [median_and_range(final_returns(results, task=name, arm=arm)) for arm in arms]
        learned = plain_runs(results, task=name, arm="sac-simulator")
        rows.append([name, f"{task.marks[-1]:,}", *returns, commits(learned)])
    return markdown_table(["task", "env_steps", *arms, "commits"], rows)


def algorithms_table(results: Sequence[Result]) -> str:
    arms = (*OPTIONS, "sb3-sac", "sb3-ppo")
    rows = []
    for name in TASKS:
        returns = [final_returns(results, task=name, arm=arm) for arm in arms]
        rows.append([name, *(number(statistics.median(seeds)) if seeds else "" for seeds in returns)])
    return markdown_table(["task", *arms], rows)


def settings_table(results: Sequence[Result]) -> str:
    runs = select(results, arm="sac-simulator", simulators=0)
    rows = []
    for name, settings in sorted({(run["task"], tuple(run["settings"])) for run in runs if run["settings"]}):
        changed = median_and_range(final_returns(runs, task=name, settings=list(settings)))
        unchanged = median_and_range(final_returns(runs, task=name))
        rows.append([name, ", ".join(f"`{setting}`" for setting in settings), changed, unchanged])
    return markdown_table(["task", "settings", "with them", "without them"], rows)


def simulators_table(results: Sequence[Result]) -> str:
    """Returns the env_steps until each task's goal, with a column for each number of simulators."""
    groups = defaultdict(list)
    for run in results:
        changes_algorithm = any(setting.startswith("algorithm.") for setting in run["settings"])
        simulators = run["simulators"] or int(run["arm"] == "sac-simulator")
        if run["task"] in GOALS and run["arm"] in ("sac-simulator", "ppo") and simulators and not changes_algorithm:
            groups[run["task"], run["arm"], simulators].append(run)
    counts = sorted({simulators for _, _, simulators in groups})
    rows = [
        [f"{name}, {GOALS[name]}", arm, *(env_steps_until(groups[name, arm, count], GOALS[name]) for count in counts)]
        for name, arm in sorted({key[:2] for key in groups})
    ]
    return markdown_table(["task, goal", "algorithm", *(f"N = {count}" for count in counts)], rows)


def env_steps_until(runs: Sequence[Result], goal: float) -> str:
    """Returns the median env_steps of the runs that reach ``goal``, and says how many don't."""
    reached = [[steps for steps, value in run["curve"] if value >= goal] for run in runs]
    needed = [steps[0] for steps in reached if steps]
    parts = [number(statistics.median(needed))] if needed else []
    if missed := [run["curve"][-1][0] for run, steps in zip(runs, reached, strict=True) if not steps]:
        parts.append(f"{len(missed)} of {len(runs)} seeds not within {min(missed):,}")
    return "; ".join(parts)


def curves(results: Sequence[Result]) -> Iterator[str]:
    for result in sorted(results, key=lambda result: (result["task"], result["arm"], result["simulators"])):
        names = ("simulators", "nodes", "settings", "seed", "sampled")
        facts = ", ".join(f"{name} {result[name]}" for name in names if result.get(name))
        points = "  ".join(f"{env_steps:,}: {number(value)}" for env_steps, value in result["curve"])
        yield f"{result['task']}, {result['arm']} ({facts})  {points}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["run", "report"])
    parser.add_argument("tasks", nargs="*", default=list(TASKS), help=f"among {', '.join(TASKS)}")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--seeds", nargs="+", type=int, default=range(811, 816))
    parser.add_argument("--simulators", type=int, default=0, help="of all nodes; by default, those of the arm")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="SETTING=VALUE")
    parser.add_argument("--data", type=Path, default=DATA)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.command == "run":
        for run in planned_runs(options):
            if not any(run.items() <= result.items() for result in read_results(options.data)):
                append_result(options.data, run | {"commit": source_commit()} | make_run(run))
    results = [result for result in read_results(options.data) if result["task"] in options.tasks]
    tables = (table(results), algorithms_table(results), settings_table(results), simulators_table(results))
    print("\n".join(curves(results)), *tables, sep="\n\n")


if __name__ == "__main__":
    main()
