"""Searches for good settings with Optuna, then trains the best ones with five seeds and plots their returns.

Start the same command on all machines that share the folder. When they have finished, add "best" on one of them:
    python examples/sweep.py /shared/sweep
"""

import sys
from functools import partial

import optuna
from optuna.storages.journal import JournalFileBackend, JournalStorage

import zpala

train = partial(zpala.train, preset="ppo-cartpole", nodes=1, total_env_steps=100_000)


class Report(zpala.Callback):
    """Reports the return to Optuna ten times per run, and ends a run that is worse than the median of the others."""

    def __init__(self, trial: optuna.Trial) -> None:
        self.trial, self.returns, self.step = trial, list[float](), 0

    def on_episode(self, episode: zpala.callback.FinishedEpisode) -> None:
        self.returns = [*self.returns[-99:], episode.return_]
        if self.progress * 10 >= self.step + 1:
            self.step = int(self.progress * 10)
            self.trial.report(sum(self.returns) / len(self.returns), self.step)
            if self.trial.should_prune():
                self.log("pruned", 1)
                self.stop()


def objective(trial: optuna.Trial) -> float:
    trial.suggest_float("algorithm.lr", 1e-4, 1e-2, log=True)
    trial.suggest_categorical("algorithm.num_steps", [8, 32, 128])
    run = train(settings=trial.params, callbacks=[Report(trial)], run_dir=f"{folder}/trial{trial.number}")
    if "custom/pruned" in run.metrics():
        raise optuna.TrialPruned
    # The training return lags behind the agent, and includes its exploration.
    return run.evaluate(episodes=20).scores[-1].mean


if __name__ == "__main__":
    folder, *best = sys.argv[1:]
    storage = JournalStorage(JournalFileBackend(f"{folder}.log"))
    study = optuna.create_study(storage=storage, study_name="sweep", direction="maximize", load_if_exists=True)
    if best:
        # trials have seed 1
        zpala.plot([train(settings=study.best_params, seed=seed) for seed in range(2, 7)], f"{folder}/best.png")
    else:
        study.optimize(objective, n_trials=20, catch=zpala.TrainingFailed)
