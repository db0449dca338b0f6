"""Races with ``zpala launch --time`` and its defaults.

The first node's metrics give the times of updates and the training curve. That curve is a mean of the last 100 games,
so it lags behind.
"""

import subprocess
import sys
import time
from pathlib import Path

import zpala
from tests.benchmarks.race.job import current_job
from zpala.runs.log_tailing import NodeLogTailer, last_row

JOB = current_job()
RUN = Path(JOB.folder, "run")
NODE = RUN / "nodes/n0"  # If zpala has planned several nodes, one of them stands for all.
POLL_S = 0.5


def train() -> None:
    """Runs zpala for its time, and notes its progress."""
    command = [sys.executable, "-m", "zpala", "launch", "--env", f"ALE/{JOB.game}-v5", "--seed", str(JOB.seed)]
    command += ["--run-dir", str(RUN), "--time", f"{JOB.limit_s:.0f}s"]
    tailer = NodeLogTailer(NODE)
    noted_updates = 0
    with subprocess.Popen(command) as launcher:
        while launcher.returncode is None:
            time.sleep(POLL_S)
            launcher.poll()
            for row in tailer.take_rows():
                for _ in range(noted_updates, row["updates"]):
                    JOB.note_update()
                noted_updates = row["updates"]
                if "charts/cluster_return" in row:
                    JOB.note_game(row["charts/cluster_return"])
    if launcher.returncode:
        raise subprocess.CalledProcessError(launcher.returncode, command)


def main() -> None:
    train()
    (score,) = zpala.evaluate(RUN, episodes=JOB.episodes, stochastic=True).scores
    returns = [float(outcome["return"]) for outcome in score.outcomes]
    JOB.report("zpala", int(last_row(NODE)["cluster_env_steps"]), returns)


if __name__ == "__main__":
    main()
