"""Real nodes under the real torchrun, and under other programs that say how many processes they have started."""

import re
import sys
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.processes import PACED, SMALL, ZPALA, Process, Processes, log_of, spread
from tests.end_to_end.test_token import assert_is_secret
from tests.faults import namespaces
from tests.faults.namespaces import ADDRESSES
from tests.node.test_rendezvous_client import entry
from tests.ports import free_ports
from tests.waiting import wait_until
from zpala.errors import ExitCode
from zpala.runs.checkpoints import load_checkpoint
from zpala.runs.rendezvous import Rendezvous, open_rendezvous
from zpala.transport.token import new_token

pytestmark = pytest.mark.slow

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
NODE = ("-m", "zpala", "node", *SMALL, "--start-timeout", 600)
OBSTACLE = namespaces.obstacle()


@pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE))
def test_two_agents_with_separate_folders_train_one_run_and_resume_it(processes: Processes, tmp_path: Path) -> None:
    """The first machine has two nodes, and knows the store only by a loopback address."""
    token = new_token()
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:
        folder.mkdir()
    outputs: list[Process] = []
    with namespaces.two_hosts() as cable:

        def start(machine: int, *arguments: object) -> Process:
            command = cable.hosts[machine].command
            outputs.append(processes(*arguments, command=command, cwd=folders[machine], ZPALA_TOKEN=token))
            return outputs[-1]

        def start_agents() -> list[Process]:
            return [
                start(
                    machine,
                    *(*TORCHRUN, "--nnodes", 2, "--node-rank", machine, "--nproc-per-node", 2 - machine),
                    *("--master-addr", master, *NODE, "--total-env-steps", 10**9),
                )
                for machine, master in enumerate(["127.0.0.1", ADDRESSES[0]])
            ]

        versions = []
        for attempt in range(2):
            agents = start_agents()
            for agent in agents:
                agent.wait_for("averaged with 2/2 peers")
            assert all(("continuing the run" in agent.text) == bool(attempt) for agent in agents)
            stop = start(1 - attempt, sys.executable, "-m", "zpala", "stop", "runs/latest")
            assert stop.end() == 0, stop.text
            for agent in agents:
                agent.end()
            nodes = [sorted(folder.glob("runs/*__*/nodes/*")) for folder in folders]
            assert [[node.name for node in own] for own in nodes] == [["n0", "n1"], ["n2"]]
            assert nodes[0][0].parent == nodes[0][1].parent
            states = [load_checkpoint(node).state for own in nodes for node in own]
            assert len({state["run"]["nonce"] for state in states}) == 1
            versions.append(max(state["cluster_env_steps"] for state in states))
    assert versions[1] > versions[0]
    assert_is_secret(token, tmp_path, outputs)


@pytest.mark.exhaustive
@pytest.mark.skipif(OBSTACLE is not None, reason=str(OBSTACLE))
def test_elastic_agents_restart_all_nodes_after_one_is_killed(processes: Processes, tmp_path: Path) -> None:
    token = new_token()
    options = ("--nnodes", 2, "--rdzv-backend", "c10d", "--rdzv-endpoint", ADDRESSES[0], "--max-restarts", 3)
    folders = [tmp_path / "first", tmp_path / "second"]
    with namespaces.two_hosts() as cable:
        agents = []
        for host, folder in zip(cable.hosts, folders, strict=True):
            folder.mkdir()
            own = ("--local-addr", host.address, "--rdzv-conf", f"is_host={host.address == ADDRESSES[0]}")
            arguments = (*TORCHRUN, *options, *own, *NODE, *PACED, "--total-env-steps", 10**9)
            agents.append(processes(*arguments, command=host.command, cwd=folder, ZPALA_TOKEN=token))
        for agent in agents:
            agent.wait_for("averaged with 1/1 peers")
        (node,) = psutil.Process(agents[1].pid).children()
        node.kill()
        survivor, restarted = agents
        survivor.wait_for(r"ended \(signal\)")
        (directory,) = folders[1].glob("runs/latest/nodes/*")
        wait_until(lambda: re.search("received parameters of version [1-9]", log_of(directory)))
        restarted.read_on()
        for agent in agents:
            agent.wait_for("averaged with 1/1 peers", after=len(agent.lines))
        assert "continuing the run" in survivor.text

        # The guide warns that torchrun takes a stop for a failure.
        command = cable.hosts[0].command
        stop = processes(*ZPALA, "stop", "runs/latest", command=command, cwd=folders[0], ZPALA_TOKEN=token)
        assert stop.end() == 0, stop.text
        survivor.wait_for("continuing the run", after=len(survivor.lines))


@pytest.mark.exhaustive
def test_agents_with_different_tokens_do_not_train(processes: Processes, tmp_path: Path) -> None:
    options = ("--nnodes", 2, "--master-port", free_ports(1)[0])
    agents = [
        processes(*options, "--node-rank", rank, *NODE, command=TORCHRUN, ZPALA_TOKEN=new_token()) for rank in range(2)
    ]
    for other, agent in zip((1, 0), agents, strict=True):
        agent.wait_for(f"rank {other} has published its address with another token")
    assert not (tmp_path / "runs").exists()


def test_one_machine_needs_no_token(processes: Processes, tmp_path: Path) -> None:
    options = ("--nproc-per-node", 2, "--master-port", free_ports(1)[0])
    barrier = "--callback", "tests.end_to_end.start_barrier:AllUpdate('barrier', 2)"
    agent = processes(*options, *NODE, *barrier, "--total-env-steps", 2000, command=TORCHRUN)
    assert agent.end() == 0, agent.text
    assert spread([tmp_path / "runs/latest/nodes" / name for name in ("n0", "n1")]) <= 0.01
    assert (tmp_path / "runs/latest/hosts.txt").read_text().count(" 127.0.0.1:") == 2


def test_a_process_whose_peers_share_no_folder_does_not_train(processes: Processes, tmp_path: Path) -> None:
    """Slurm's variable is the hard case, because a command hides it from its subprocesses.

    The entry of a killed earlier attempt must not count as the second process.
    """
    open_rendezvous(tmp_path / "run")
    assert Rendezvous(tmp_path / "run").create(entry(0))
    options = ("--peers", "dir:run", "--listen", "127.0.0.1", "--start-timeout", 1, "--total-env-steps", 200)
    node = processes("node", *SMALL, *options, SLURM_JOB_ID="7", SLURM_STEP_NUM_TASKS="2")
    assert node.end() == ExitCode.NETWORK, node.text
    assert "SLURM_STEP_NUM_TASKS" in node.text
    assert not (tmp_path / "run/nodes").exists()


def test_processes_that_share_a_folder_find_each_other(processes: Processes) -> None:
    options = ("--peers", "dir:run", "--listen", "127.0.0.1", "--total-env-steps", 10**9)
    for node in [processes("node", *SMALL, *PACED, *options, PMI_SIZE="2") for _ in range(2)]:
        node.wait_for("averaged with 1/1 peers")
        assert "were started" not in node.text


@pytest.mark.exhaustive
def test_a_short_hosts_file_is_reported_but_not_that_of_a_launch(processes: Processes, tmp_path: Path) -> None:
    options = (*SMALL, *PACED, "--total-env-steps", 200)
    node = processes("node", "--peers", processes.hosts(1), *options, "--run-dir", "node", OMPI_COMM_WORLD_SIZE="3")
    stray = {"RANK": "2", "WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    launch = processes("launch", "-n", 1, *options, "--run-dir", "launch", cwd=None, command=ZPALA, **stray)
    assert [node.end(), launch.end()] == [0, 0], node.text + launch.text
    assert "3 processes were started (OMPI_COMM_WORLD_SIZE)" in (tmp_path / "node/nodes/n0/log.txt").read_text()
    assert "were started" not in (tmp_path / "launch/nodes/n0/log.txt").read_text()
