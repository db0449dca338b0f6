"""Trains on a Ray cluster, with one zpala node per bundle of a placement group:

    pip install 'ray[tune]'
    python examples/ray_cluster.py examples/pong.toml --nodes 4 --run-dir /shared/pong --seed 1

If a machine fails, Ray starts its node again on another one, where it takes the parameters of a running node. Nodes
exchange parameters directly, not through Ray. --run-dir should be on a file system that all machines share. Further
options are those of "zpala node".

With several learning rates, Ray Tune trains one node with each of them:

    python examples/ray_cluster.py examples/cartpole.toml --rates 0.0003 0.001 0.003 0.01
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import ray
from ray import tune
from ray.util.placement_group import PlacementGroup, placement_group, placement_group_table
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

import zpala
from zpala.errors import ExitCode
from zpala.system.child_process import ChildProcess, run_command
from zpala.transport.keys import new_key

ZPALA = (sys.executable, "-m", "zpala")
LOOK_S = 1.0  # interval at which the addresses of the bundles are checked
START_S = 600  # timeout for a cluster that adds machines
END_S = 60.0  # time for the other nodes to end after the first one


def hosts(group: PlacementGroup, port: int, public_keys: list[str]) -> str:
    """Returns the text of hosts.txt with the current address of every bundle.

    A bundle may have none while Ray moves it.
    """
    machines = {machine["NodeID"]: machine["NodeManagerAddress"] for machine in ray.nodes()}
    places = placement_group_table(group)["bundles_to_node_id"]
    addresses = {bundle: machines.get(places[bundle], "moving.invalid") for bundle in sorted(places)}
    return "".join(
        f"n{bundle} {address}:{port + bundle} {public_keys[bundle]}\n" for bundle, address in addresses.items()
    )


def new_keys(count: int) -> tuple[list[str], list[str]]:
    """Creates keys for ``count`` nodes. Returns the public keys and the contents of the secret key files."""
    with tempfile.TemporaryDirectory() as folder:
        keys = [new_key(Path(folder), f"n{bundle}") for bundle in range(count)]
        return [key.public for key in keys], [key.path.read_text() for key in keys]


def run_node(
    bundle: int,
    secret: str,
    group: PlacementGroup,
    port: int,
    public_keys: list[str],
    run_file: str,
    arguments: list[str],
) -> int:
    """Runs the node of ``bundle`` and keeps its hosts.txt up to date; returns its exit status."""
    with tempfile.TemporaryDirectory() as folder:
        peers, settings = Path(folder, "hosts.txt"), Path(folder, "run.toml")
        key = Path(folder, "node.key")
        key.touch(0o600)
        key.write_text(secret)
        settings.write_text(run_file)
        peers.write_text(hosts(group, port, public_keys))
        options = ("--peers", str(peers), "--name", f"n{bundle}", "--key", str(key), "--resume", "auto")
        command = ["node", str(settings), *options, *arguments]
        # the node ends with this process, even after a kill
        with ChildProcess(run_command, command, grace_s=END_S) as node:
            while (status := node.wait(LOOK_S)) is None:
                if (text := hosts(group, port, public_keys)) != peers.read_text():
                    peers.write_text(text)
        if status == ExitCode.STOPPED or status > 128:
            raise ChildProcessError(f"node n{bundle} was stopped; Ray starts it again")
        return status


def train(options: argparse.Namespace, arguments: list[str]) -> int:
    """Runs all nodes to the end of the run; returns 0 if any of them reached it."""
    group = placement_group([{"CPU": options.cpus, "GPU": options.gpus}] * options.nodes, strategy="SPREAD")
    if not group.wait(START_S):
        sys.exit(f"Ray has no room for {options.nodes} nodes. See 'ray status', or reduce --nodes, --cpus or --gpus.")
    task = ray.remote(
        max_retries=-1, retry_exceptions=[ChildProcessError], num_cpus=options.cpus, num_gpus=options.gpus
    )(run_node)
    arguments = ["--run-dir", str(options.run_dir.absolute()), *arguments]
    public_keys, secrets = new_keys(options.nodes)
    settings = (group, options.port, public_keys, options.run_file.read_text(), arguments)
    places = [PlacementGroupSchedulingStrategy(group, bundle) for bundle in range(options.nodes)]
    running = [
        task.options(scheduling_strategy=place).remote(bundle, secrets[bundle], *settings)
        for bundle, place in enumerate(places)
    ]
    statuses: list[int] = []
    while running:
        ended, running = ray.wait(running, timeout=END_S if 0 in statuses else None)
        if not ended:
            break
        statuses += ray.get(ended)
    return 0 if 0 in statuses else max(statuses)


def search(options: argparse.Namespace, arguments: list[str]) -> None:
    """Trains with every learning rate, and prints the best."""
    run_file = options.run_file.read_text()

    def trial(settings: dict[str, float]) -> dict[str, float]:
        Path("run.toml").write_text(run_file)  # in a folder of this trial
        subprocess.run(
            [*ZPALA, "launch", "run.toml", "-n", "1", "--run-dir", "run", "--lr", str(settings["lr"]), *arguments],
            check=True,
        )
        return {"return": zpala.evaluate("run").scores[-1].mean}

    tuner = tune.Tuner(
        tune.with_resources(trial, {"cpu": options.cpus, "gpu": options.gpus}),
        param_space={"lr": tune.grid_search(options.rates)},
        tune_config=tune.TuneConfig(metric="return", mode="max"),
    )
    best = tuner.fit().get_best_result()
    print(f"best: --lr {best.config['lr']:g}, return {best.metrics['return']:.1f}, run directory {best.path}/run")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("run_file", type=Path, metavar="RUN.toml")
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--cpus", type=float, default=1, help="CPU cores per node")
    parser.add_argument("--gpus", type=float, default=0, help="GPUs per node")
    parser.add_argument("--port", type=int, default=5670, help="port of the first node; the others use the next ones")
    parser.add_argument("--run-dir", type=Path, default=Path("runs/ray"))
    parser.add_argument("--rates", type=float, nargs="+", help="learning rates to compare")
    options, arguments = parser.parse_known_args()
    ray.init()
    if options.rates:
        search(options, arguments)
    else:
        sys.exit(train(options, arguments))


if __name__ == "__main__":
    main()
