"""A real node with a fault is outvoted, and one that makes a discovery is not."""

import signal
from pathlib import Path

import pytest

from tests.end_to_end.processes import SMALL, Processes, column
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.gossip.messages import VerdictState
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.metrics_log import read_rows
from zpala.runs.process_status import read_process_facts
from zpala.runs.trained_models import load_agents

pytestmark = pytest.mark.slow

MODULE = Path(__file__).with_name("discovery_task.py")
REPLAY = ("--set=algorithm.learning_starts=50", "--set=algorithm.batch_size=16", "--set=algorithm.train_frequency=16")


def newest(node: Path, key: str) -> float:
    return [float(row[key]) for row in read_rows(node / "metrics.jsonl") if key in row][-1]


@pytest.mark.parametrize(
    "algorithm", ["a2c", *(pytest.param(name, marks=pytest.mark.exhaustive) for name in ("ppo", "dqn", "sac"))]
)
def test_all_nodes_learn_from_a_discovery_and_its_finder_keeps_averaging(processes: Processes, algorithm: str) -> None:
    command = ("node", "--peers", processes.hosts(4), "--run-dir", "run", "--env", f"{MODULE}:Dock")
    options = (
        *("--env-arg", f"is_continuous={str(algorithm == 'sac').lower()}", "--algorithm", algorithm, "--num-steps", 16),
        *("--num-envs", 1, "--workers", 0, "--total-env-steps", 10**9, "--target-return", 0.1),
        *("--callback", f"{MODULE}:CountGoalSteps()"),
        *("--set=network.hidden_sizes=[16]", "--set=network.normalize_observations=true"),
        *("--set=node.compile=false", "--set=run.log_interval_s=0.2", *(REPLAY if algorithm in ("dqn", "sac") else ())),
    )
    mark = processes.folder / "finds"
    running = [processes(*command, *options, "--name", "n0", ZPALA_TEST_FINDS=str(mark))]
    running += [processes(*command, *options, "--name", f"n{rank}") for rank in (1, 2, 3)]
    folders = [processes.folder / f"run/nodes/n{rank}" for rank in range(4)]
    for node in running:
        node.wait_for_env_steps(400)
    mark.touch()
    for node in running:
        node.wait_for("n0 has seen rewards of size 1, .*gossip.voting")
        node.wait_for("n0 has seen observations of size 1e")
    exchanges = newest(folders[0], "gossip/exchanges")
    wait_until(lambda: newest(folders[0], "gossip/exchanges") > exchanges + 10)
    mark.unlink()
    env_steps = newest(folders[0], "env_steps")
    wait_until(lambda: newest(folders[0], "env_steps") > env_steps + 200)
    made = newest(folders[0], "custom/made")
    needed = 1 if algorithm == "ppo" else made  # On a busy machine, PPO's learners also drop stale steps.
    learners = folders[:1] if algorithm == "a2c" else folders
    wait_until(lambda: all(newest(folder, "custom/learned") >= needed for folder in learners))
    print(f"{algorithm}: {made} steps at the goal;", [newest(folder, "custom/learned") for folder in learners])
    for node in running:
        node.send(signal.SIGTERM)
    for node, folder in zip(running, folders, strict=True):
        assert node.end() == ExitCode.STOPPED, node.text
        assert newest(folder, "gossip/suspicions") == 0
        model = load_checkpoint(folder).model
        assert model["inputs.normalizer.squares"][0] < 100 * model["inputs.normalizer.weight"][0]


def test_a_node_with_a_wrong_learning_rate_ends_and_the_others_say_why(processes: Processes) -> None:
    command = ("node", "--peers", processes.hosts(3), *SMALL, "--run-dir", "run", "--algorithm", "a2c")
    options = ("--workers", 0, "--total-env-steps", 10**9, "--lr", f"{MODULE}:lasting_rate")
    *healthy, bad = (
        processes(*command, *options, "--name", name, ZPALA_TEST_MARK=str(processes.folder / f"{name}.mark"))
        for name in ("n0", "n1", "n2")
    )
    bad.wait_for_env_steps(1)
    (processes.folder / "n2.mark").touch()
    assert bad.end() == ExitCode.OUTVOTED, bad.text
    nodes = processes.folder / "run/nodes"
    facts = read_process_facts(nodes / "n2")
    assert facts is not None
    assert facts.verdict is VerdictState.ENDED
    for node in healthy:
        node.wait_for("n2 was outvoted 3 times.*learning rate")
        node.send(signal.SIGTERM)
    for rank, node in enumerate(healthy):
        assert node.end() == ExitCode.STOPPED
        node.wait_for(rf"\[n{rank}\] n2 was outvoted")
        assert column(nodes / f"n{rank}", "gossip/repairs")[-1] == 0


def test_a_wrong_step_directly_before_a_stop_is_saved_under_another_name(processes: Processes) -> None:
    command = ("node", "--peers", processes.hosts(2), *SMALL, "--run-dir", "run", "--lr", f"{MODULE}:rate")
    options = ("--algorithm", "a2c", "--workers", 0, "--total-env-steps", 10**9)
    healthy, bad = (
        processes(*command, *options, "--name", name, ZPALA_TEST_MARK=str(processes.folder / f"{name}.mark"))
        for name in ("n0", "n1")
    )
    nodes = processes.folder / "run/nodes"
    for node in (healthy, bad):
        node.wait_for_env_steps(1)
    wait_until(lambda: any(column(nodes / "n1", "gossip/exchanges")))
    (processes.folder / "n1.mark").touch()
    assert bad.end() == ExitCode.STOPPED, bad.text
    healthy.send(signal.SIGTERM)
    assert healthy.end() == ExitCode.STOPPED
    assert [(nodes / name / "checkpoints/final").exists() for name in ("n0", "n1")] == [True, False]
    (kept,) = (nodes / "n1/checkpoints").glob("suspected-*")
    assert kept.name in bad.text
    assert [saved.node for saved in load_agents([kept])[0]] == ["n1"]
    checkpoints, (missing,) = load_agents([nodes.parent])
    assert [saved.node for saved in checkpoints] == ["n0"]
    assert str(kept) in missing
