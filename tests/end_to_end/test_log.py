"""Real nodes lose no simulated step and repeat none, whatever ends them. The simulators keep their own ledger."""

import shutil
import signal
import time
from pathlib import Path

import numpy as np
import pytest

import zpala
from tests.end_to_end.processes import ZPALA, Process, Processes
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.rl.seeding import environment_seeds
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows

pytestmark = pytest.mark.slow

TASK = "tests.end_to_end.shared_task"
LOST_S = 3.0  # A kill may lose the steps of this time.


def witnessed(folder: Path, step_s: float = 0.03) -> tuple[object, ...]:
    (folder / "ledger").touch()
    arguments = ("--env-arg", f"ledger={folder / 'ledger'}", "--env-arg", f"step_s={step_s}")
    return ("--env", f"{TASK}:Witnessed", *arguments, "--num-envs", 1, "--workers", 0, "--set", "node.compile=false")


def ledger(folder: Path) -> list[tuple[int, int, float]]:
    """Returns the seed, number and time of each finished step, except the few of the preflight check."""
    lines = [line.split() for line in (folder / "ledger").read_text().rpartition("\n")[0].splitlines()]
    return [(int(seed), int(step), float(at)) for seed, step, at in lines if int(seed) > 1000]


def end_after(node: Process, folder: Path, steps: int, number: signal.Signals) -> float:
    """Sends the signal when the simulators have made as many further ``steps``, and returns its time."""
    before = len(ledger(folder))
    wait_until(lambda: len(ledger(folder)) >= before + steps or not node.running())
    assert node.running(), node.text
    sent_at = time.monotonic()
    node.send(number)
    assert node.end() == (128 + number if number == signal.SIGKILL else ExitCode.STOPPED)
    return sent_at


def signatures(observations: np.ndarray) -> set[tuple[int, int]]:
    return {(int(seed), int(step)) for seed, step, _ in observations.reshape(-1, 3)}


def test_a_later_job_has_the_steps_of_a_killed_one_and_makes_others(processes: Processes) -> None:
    folder = processes.folder
    settings = ("--algorithm", f"{TASK}:Sampling", "--set", f"algorithm.folder={folder}", "--total-env-steps", 500)
    command = ("node", "--peers", "dir:run", *witnessed(folder), *settings, "--set", "algorithm.learning_starts=100")
    killed_at = end_after(processes(*command, "--name", "n0"), folder, 200, signal.SIGKILL)
    assert not list(folder.glob("run/nodes/*/checkpoints/*/state.json"))
    end_after(processes(*command, "--name", "n0"), folder, 100, signal.SIGTERM)
    for file in folder.glob("*.npz"):
        file.unlink()
    assert processes(*command, "--name", "n1").end() == 0

    made = ledger(folder)
    assert len({(seed, step) for seed, step, _ in made}) == len(made), "a scenario was simulated twice"
    assert len({seed for seed, _, _ in made}) == 3
    steps = zpala.Run(folder / "run").steps()
    first_actions = {tuple(steps["action"][steps["simulator"] == name][:50]) for name in set(steps["simulator"])}
    assert len(first_actions) == 3, "a simulator that ignores its seed would have repeated its episodes"
    (sample,) = map(np.load, folder.glob("*.npz"))
    stored = signatures(sample["observations"])
    assert len(stored) == sample["stored"] >= 500
    # A node doesn't wait for the step that is under way when it stops.
    lost = [step for step in made if step[:2] not in stored and not killed_at - LOST_S < step[2] < killed_at + 1.0]
    assert len(lost) <= 3
    assert sample["steps"] >= (500 - 100) // 4, "the killed process's optimiser steps are made again"


def test_ppo_completes_a_batch_for_which_no_process_lives_long_enough(processes: Processes) -> None:
    folder = processes.folder
    settings = ("--algorithm", f"{TASK}:Saving", "--set", f"algorithm.folder={folder}", "--num-steps", 200)
    hosts = processes.hosts(1)
    arguments = (*witnessed(folder, 0.05), *settings, "--total-env-steps", 200, "--resume", "auto")
    end_after(processes.node(hosts, *arguments), folder, 60, signal.SIGTERM)
    killed_at = end_after(processes.node(hosts, *arguments), folder, 90, signal.SIGKILL)
    assert not list(folder.glob("*.npz"))
    assert processes.node(hosts, *arguments).end() == 0

    (batch,) = map(np.load, folder.glob("*.npz"))
    learned = signatures(batch["observations"][:-1])
    assert len(learned) == batch["valid"].sum() == 200
    assert len({seed for seed, _ in learned}) == 3, "each process has brought steps"
    successors = np.where(batch["truncated"][..., None], batch["final_observations"], batch["observations"][1:])
    assert (successors - batch["observations"][:-1] == [0, 1, 0]).all()
    earlier = [step for step in ledger(folder) if step[2] < killed_at - LOST_S]
    assert len(earlier) > 80
    assert sum(step[:2] not in learned for step in earlier) <= 1
    assert load_checkpoint(folder / "run/nodes/n0").state["cluster_env_steps"] == 200


def test_a_slow_learner_keeps_simulating_and_a_node_without_its_directory_gets_new_seeds(processes: Processes) -> None:
    """Both nodes owe two optimiser steps in the time of one simulated step, and the second can make one."""
    folder = processes.folder
    hosts = processes.hosts(2)
    settings = ("--algorithm", f"{TASK}:SlowOnRequest", "--set", "algorithm.train_frequency=1", "--resume", "auto")
    arguments = (
        *witnessed(folder, 0.04),
        *settings,
        "--set",
        "algorithm.learning_starts=50",
        "--set",
        "run.log_interval_s=1",
        "--seed",
        1,
    )
    slow_seed = environment_seeds(1, 1, 1, 0)[0] % 2**24
    (folder / "slow_steps").touch()

    def steps_since_learning() -> int:
        """Returns the simulated steps of the slow node since its last optimiser step, or 0 before its first."""
        times = (folder / "slow_steps").read_text().split("\n")[:-1]
        return sum(seed == slow_seed and at > float(times[-1]) for seed, _, at in ledger(folder)) if times else 0

    fast = processes.node(hosts, "--name", "n0", *arguments)
    slow_command = ("env", "LEARNING_S=0.04", *ZPALA)
    slow = processes.node(hosts, "--name", "n1", *arguments, command=slow_command)
    wait_until(lambda: steps_since_learning() >= 200)
    end_after(slow, folder, 1400 - len(ledger(folder)), signal.SIGTERM)
    assert "copies n0's state" in slow.text
    assert load_checkpoint(folder / "run/nodes/n1").state["optimizer_steps"] > 1200

    shutil.rmtree(folder / "run/nodes/n1")
    again = processes.node(hosts, "--name", "n1", *arguments)
    wait_until(lambda: len({seed for seed, _, _ in ledger(folder)}) == 3)
    end_after(again, folder, 100, signal.SIGTERM)
    fast.send(signal.SIGTERM)
    assert fast.end() == ExitCode.STOPPED
    made = ledger(folder)
    assert len({(seed, step) for seed, step, _ in made}) == len(made), "a scenario was simulated twice"
    *_, row = read_rows(folder / "run/nodes/n1/metrics.jsonl")
    assert row["experience/env_steps"] > 1400, "its peer has given it the earlier steps"
