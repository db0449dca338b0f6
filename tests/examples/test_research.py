"""The examples of a day of research and of a search for settings, with small budgets.

Their parts have quick tests of their own.
"""

import pytest
import torch

import zpala
from tests.end_to_end.processes import ZPALA, Processes
from tests.examples.test_programs import EXAMPLES, command_in
from zpala.config.precedence import load_config

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_a_day_of_research_ends_with_a_fine_tuned_model(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = command_in("research_day.py", "python examples/research_day.py")
    assert usage == ["--nodes", "4"]
    done = processes(EXAMPLES / "research_day.py", "--nodes", "2", "--env-steps", "6000", command=ZPALA[:1])
    assert done.end() == 0, done.text
    second = processes.folder / done.wait_for(r"both runs: (.*)/success\.png")[1]
    assert (second / "success.png").read_bytes().startswith(b"\x89PNG")
    monkeypatch.chdir(processes.folder)  # The runs are trusted in the folder in which they were trained.
    best = processes.folder / str(load_config(second / "config.toml", {}).run.init_from)
    before, after = (zpala.load_policy(path).module.state_dict() for path in (best, second))
    changed = {name: not torch.equal(before[name], after[name]) for name in before if name.endswith("weight")}
    assert all(different == ("camera" not in name) for name, different in changed.items()), changed


@pytest.mark.exhaustive
def test_a_sweep_ends_bad_trials_early_and_repeats_the_best(processes: Processes) -> None:
    """Four earlier trials had high returns, so that the second new one is worse than the median. Optuna needs five."""
    optuna = pytest.importorskip("optuna")
    assert command_in("sweep.py", "python examples/sweep.py") == ["/shared/sweep"]
    text = (EXAMPLES / "sweep.py").read_text()
    for value, small in (("100_000", "2_000"), ("n_trials=20", "n_trials=2"), ("range(2, 7)", "[2]")):
        assert value in text
        text = text.replace(value, small)
    (processes.folder / "sweep.py").write_text(text)

    journal = optuna.storages.journal.JournalFileBackend(str(processes.folder / "found.log"))
    storage = optuna.storages.JournalStorage(journal)
    study = optuna.create_study(storage=storage, study_name="sweep", direction="maximize")
    study.add_trials([optuna.create_trial(value=0.0, intermediate_values=dict.fromkeys(range(1, 11), 500.0))] * 4)
    done = processes("sweep.py", "found", command=ZPALA[:1])
    assert done.end() == 0, done.text
    finished, pruned = study.trials[4:]
    assert (finished.state.name, pruned.state.name, len(pruned.intermediate_values)) == ("COMPLETE", "PRUNED", 1)

    done = processes("sweep.py", "found", "best", command=ZPALA[:1])
    assert done.end() == 0, done.text
    assert (processes.folder / "found/best.png").read_bytes().startswith(b"\x89PNG")
    trial, again = (load_config(processes.folder / run / "config.toml", {}) for run in ("found/trial4", "runs/latest"))
    assert (trial.run.seed, again.run.seed) == (1, 2)
    assert again.algorithm == trial.algorithm
