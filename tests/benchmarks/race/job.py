"""One run of a contestant, as all its processes see it. Every virtual environment can import this module."""

import importlib.metadata
import json
import os
import platform
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.benchmarks.results import append_result

JOB_VARIABLE = "RACE_JOB"
UPDATES = "updates.jsonl"
GAMES = "games.jsonl"
RESULT = "result.json"
EVALUATION_SEED = 1_000_000  # No game of training has this seed.


@dataclass(frozen=True)
class Job:
    """``started_at`` is the monotonic time before the contestant's first process. All processes share that clock."""

    contestant: str
    game: str
    layout: Mapping[str, int]
    seed: int
    limit_s: float
    episodes: int
    folder: str
    started_at: float

    def seconds(self) -> float:
        return round(time.monotonic() - self.started_at, 2)

    def time_left(self) -> float:
        """Returns the share of the time that is left, from 1 to 0."""
        return max(0.0, 1 - self.seconds() / self.limit_s)

    def note_update(self) -> None:
        append_result(Path(self.folder, UPDATES), {"seconds": self.seconds()})

    def note_game(self, return_: float) -> None:
        append_result(Path(self.folder, GAMES), {"seconds": self.seconds(), "return": return_})

    def report(self, package: str, env_steps: int, evaluation: Sequence[float]) -> None:
        """Writes the returns of the final policy atomically, because the race ends the run when it sees the file."""
        names = (package, "torch", "ale-py", "gymnasium", "numpy")
        versions = {name: importlib.metadata.version(name) for name in names} | {"python": platform.python_version()}
        result = {"versions": versions, "env_steps": env_steps, "evaluation": evaluation}
        unfinished = Path(self.folder, "result.tmp")
        unfinished.write_text(json.dumps(result), encoding="utf-8")
        unfinished.replace(Path(self.folder, RESULT))


@cache
def current_job() -> Job:
    return Job(**json.loads(os.environ[JOB_VARIABLE]))
