"""Races with ``zpala launch`` and its defaults.

zpala has no time limit, so a callback stops it. Its learning rate keeps the schedule of the default budget, and has
hardly fallen by then. Checkpoints serve as snapshots, and are evaluated after the clock has stopped.
"""

import subprocess
import sys
from pathlib import Path

import zpala
from tests.benchmarks.race.job import current_job
from tests.benchmarks.results import Result, append_result, read_results
from zpala.callback import FinishedEpisode

JOB = current_job()
CHECKPOINTS = Path(JOB.folder, "checkpoints.jsonl")
CHECKPOINT_COUNT = 90
STOP_LIMIT_S = 300.0
# The checkpoints nearest to these shares of the time are evaluated: after 0.5 to 10 of 15 minutes.
SNAPSHOT_SHARES = [minutes / 15 for minutes in (0.5, 0.83, 1.17, 1.5, 2, 2.5, 3, 4, 5, 7, 10)]
SNAPSHOT_EPISODES = 16  # Sixteen games run at once.


class Clock(zpala.Callback):
    def on_episode(self, episode: FinishedEpisode) -> None:
        """Notes a game up to one game's duration after its end, because zpala passes them on in the order of starts."""
        JOB.note_game(episode.return_)

    def on_update(self) -> None:
        JOB.note_update()
        if not JOB.time_left():
            self.stop()

    def on_checkpoint(self, path: Path) -> None:
        append_result(CHECKPOINTS, {"seconds": JOB.seconds(), "path": str(path)})


def evaluate(checkpoint: Result, episodes: int) -> list[float]:
    (score,) = zpala.evaluate(checkpoint["path"], episodes=episodes, stochastic=True).scores
    return [float(outcome["return"]) for outcome in score.outcomes]


def main() -> None:
    command = [sys.executable, "-m", "zpala", "launch", "--env", f"ALE/{JOB.game}-v5", "--seed", str(JOB.seed)]
    command += ["--run-dir", f"{JOB.folder}/run", "--callback", "tests.benchmarks.race.with_zpala:Clock"]
    command += ["--set", f"run.checkpoint_interval_s={JOB.limit_s / CHECKPOINT_COUNT}"]
    command += ["--set", f"run.checkpoint_limit={2 * CHECKPOINT_COUNT}"]
    subprocess.run(command, check=True, timeout=JOB.limit_s + STOP_LIMIT_S)
    # This import comes after the run, so that its time doesn't count.
    from zpala.runs.checkpoints import load_checkpoint

    written = read_results(CHECKPOINTS)
    # If zpala has planned several nodes, one of them stands for all.
    folder = Path(written[0]["path"]).parent
    *earlier, final = [checkpoint for checkpoint in written if Path(checkpoint["path"]).parent == folder]
    seconds = [checkpoint["seconds"] for checkpoint in earlier]
    chosen = {min(seconds, key=lambda time: abs(time - share * JOB.limit_s)) for share in SNAPSHOT_SHARES}
    snapshots = [
        {"seconds": checkpoint["seconds"], "evaluation": evaluate(checkpoint, min(SNAPSHOT_EPISODES, JOB.episodes))}
        for checkpoint in earlier
        if checkpoint["seconds"] in chosen
    ]
    env_steps = load_checkpoint(Path(final["path"])).summary.cluster_env_steps
    JOB.report("zpala", env_steps, evaluate(final, JOB.episodes), snapshots=snapshots)


if __name__ == "__main__":
    main()
