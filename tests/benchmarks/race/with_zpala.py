"""Races with ``zpala launch --time`` and its defaults.

The first node's metrics give the times of updates and the training curve. That curve is a mean of the last 100 games,
so it lags behind. Checkpoints serve as snapshots, and are evaluated after the clock has stopped.
"""

import subprocess
import sys
import time
from pathlib import Path

import zpala
from tests.benchmarks.race.job import current_job
from zpala.runs.log_tailing import NodeLogTailer

JOB = current_job()
RUN = Path(JOB.folder, "run")
NODE = RUN / "nodes/n0"  # If zpala has planned several nodes, one of them stands for all.
CHECKPOINT_COUNT = 90
POLL_S = 0.5
# The checkpoints nearest to these shares of the time are evaluated: after 0.5 to 10 of 15 minutes.
SNAPSHOT_SHARES = [minutes / 15 for minutes in (0.5, 0.83, 1.17, 1.5, 2, 2.5, 3, 4, 5, 7, 10)]
SNAPSHOT_EPISODES = 16  # Sixteen games run at once.


def train() -> None:
    """Runs zpala for the rest of the time, and notes its progress."""
    command = [sys.executable, "-m", "zpala", "launch", "--env", f"ALE/{JOB.game}-v5", "--seed", str(JOB.seed)]
    command += ["--run-dir", str(RUN), "--time", f"{max(1, int(JOB.limit_s - JOB.seconds()))}s"]
    command += ["--set", f"run.checkpoint_interval_s={JOB.limit_s / CHECKPOINT_COUNT}"]
    command += ["--set", f"run.checkpoint_limit={2 * CHECKPOINT_COUNT}"]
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


def written_at_s(checkpoint: Path) -> float:
    """Returns the time on the race's clock at which ``checkpoint`` was complete."""
    age_s = (time.time_ns() - max(file.stat().st_mtime_ns for file in checkpoint.iterdir())) / 1e9
    return round(JOB.seconds() - age_s, 2)


def evaluate(model: Path, episodes: int) -> list[float]:
    (score,) = zpala.evaluate(model, episodes=episodes, stochastic=True).scores
    return [float(outcome["return"]) for outcome in score.outcomes]


def main() -> None:
    train()
    # This import comes after the run, so that its time doesn't count.
    from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint

    *earlier, final = checkpoint_paths(NODE / "checkpoints")
    seconds = {checkpoint: written_at_s(checkpoint) for checkpoint in earlier}
    chosen = {min(earlier, key=lambda path: abs(seconds[path] - share * JOB.limit_s)) for share in SNAPSHOT_SHARES}
    snapshots = [
        {"seconds": seconds[checkpoint], "evaluation": evaluate(checkpoint, min(SNAPSHOT_EPISODES, JOB.episodes))}
        for checkpoint in sorted(chosen)
    ]
    env_steps = load_checkpoint(final).summary.cluster_env_steps
    JOB.report("zpala", env_steps, evaluate(final, JOB.episodes), snapshots=snapshots)


if __name__ == "__main__":
    main()
