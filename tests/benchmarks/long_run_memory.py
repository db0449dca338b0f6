"""Measures the peak memory of ``zpala plot`` and ``zpala dashboard`` for the metrics of a long run.

It trains for a moment, and repeats the run's last row of metrics every 10 s, with an evaluation every 100 s.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ZPALA = (sys.executable, "-m", "zpala")


def write_run(run: Path, nodes: int, days: float) -> None:
    training = ("launch", "-n", "2", "--env", "CartPole-v1", "--total-env-steps", "5000", "--run-dir", str(run))
    subprocess.run([*ZPALA, *training], check=True, stdout=subprocess.DEVNULL)
    real = run / "nodes/n0/metrics.jsonl"
    row = json.loads(real.read_text(encoding="utf-8").splitlines()[-1]) | {"phase": "running", "cluster_nodes": nodes}
    with real.open("w", encoding="utf-8") as file:
        for index in range(1, int(days * 8640) + 1):
            row |= {"time_s": 10.0 * index, "cluster_time_s": 10.0 * index}
            row |= {"env_steps": 5000 * index, "cluster_env_steps": 5000 * index * nodes}
            file.write(json.dumps(row if index % 10 else row | {"eval/return": index}) + "\n")
    for rank in range(1, nodes):
        copy = run / f"nodes/n{rank}/metrics.jsonl"
        copy.parent.mkdir(exist_ok=True)
        copy.unlink(missing_ok=True)
        copy.hardlink_to(real)
    print(f"{nodes} nodes, {days:g} days: {nodes * real.stat().st_size / 1e6:,.0f} MB of metrics")


def report(name: str, process: subprocess.Popen[str], began: float) -> None:
    _, status, usage = os.wait4(process.pid, 0)
    print(f"{name}: {usage.ru_maxrss * 1024 / 1e6:.0f} MB, {time.monotonic() - began:.0f} s, exit status {status >> 8}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--days", type=float, default=7)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "run")
        write_run(run, options.nodes, options.days)
        began = time.monotonic()
        plot = [*ZPALA, "plot", str(run), "--out", f"{folder}/curves.png"]
        report("plot", subprocess.Popen(plot, stdout=subprocess.DEVNULL, text=True), began)

        began = time.monotonic()
        dashboard = subprocess.Popen([*ZPALA, "dashboard", str(run), "--port", "0"], stdout=subprocess.PIPE, text=True)
        assert dashboard.stdout is not None
        try:
            address = dashboard.stdout.readline().split()[0]
            while not json.load(urllib.request.urlopen(f"{address}/lines.json?metric=eval/return"))["lines"]:  # noqa: S310
                time.sleep(1)
        finally:
            os.kill(dashboard.pid, signal.SIGINT)
        report("dashboard", dashboard, began)


if __name__ == "__main__":
    main()
