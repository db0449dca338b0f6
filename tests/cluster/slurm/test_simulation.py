"""The launcher on a simulated Slurm whose commands are unreliable, and mutants of it."""

import sys
from collections import Counter
from pathlib import Path
from types import ModuleType

import pytest

from tests.cluster.simulation import Violation
from tests.cluster.slurm.simulation import FAULTS, MODULES, simulate

# Each mutant replaces one piece of a module's source.
MUTANTS = {
    "uses the held jobs of an earlier attempt": (
        "submission",
        "if job.is_held and job.id in held]",
        "if job.is_held]",
    ),
    "overlooks the jobs that exist": (
        "submission",
        "for job in jobs if not job.is_held}",
        "for job in jobs if False}",
        "if job.id not in known]",
        "if job.id not in known and job.is_held]",
    ),
    "leaves the held jobs of an earlier attempt": ("submission", "if job.id not in known]", "if False]"),
    "is sure after an unanswered sbatch": ("submission", "return not self._was_unanswered", "return True"),
    "takes silence for an empty queue": (
        "submission",
        "if isinstance(error, SlurmUnanswered) or may_have_jobs:",
        "if False:",
    ),
    "takes an unanswered release for done": (
        "submission",
        "        self.patiently(attempt)\n        self.queue.forget()",
        "        try:\n            attempt()\n        except SlurmUnanswered:\n            pass",
    ),
    "believes any cluster": ("commands", "if self._cluster and has_none and", "if False and"),
    "takes an unknown job for ended": ("node", "if doubt and not is_finished and", "if False and"),
    "stops one of two jobs": ("node", "if strays := set(", "if strays := set() & set("),
}


@pytest.mark.parametrize("seed", range(8))
def test_the_guarantees_hold(seed: int) -> None:
    simulate(seed)


@pytest.mark.slow
def test_the_guarantees_hold_under_all_faults() -> None:
    counts = sum(map(simulate, range(40)), Counter[str]())
    assert all(counts[event] for event in (*FAULTS, "launch", "failed launch", "state unknown", "stop without Slurm"))


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulator_catches_a_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, *pieces = MUTANTS[name]
    source = Path(str(MODULES[module].__file__)).read_text(encoding="utf-8")
    for old, new in zip(pieces[::2], pieces[1::2], strict=True):
        assert source.count(old) == 1
        source = source.replace(old, new)
    mutant = ModuleType("mutant")
    monkeypatch.setitem(sys.modules, "mutant", mutant)
    exec(source, vars(mutant))  # noqa: S102
    with pytest.raises(Violation):
        _ = [simulate(seed, **{module: mutant}) for seed in range(500)]
