"""Races zpala against stable-baselines3, RLlib and Sample Factory on two cores: 3 minutes against their 15.

    python -m tests.benchmarks.race                     # both games; it continues where it has stopped
    python -m tests.benchmarks.race --games Breakout

It needs Linux and two idle cores, for about 90 minutes per game. It installs the other libraries into
~/.cache/zpala-race, which takes 18 GB with a CUDA build of PyTorch. They are made for GPUs, and get none here.

Each contestant runs alone, and its clock starts before its first process. zpala has its defaults and --time. The
others have their published Atari settings, which each file with_LIBRARY.py cites, and their schedules also end with the
clock. A speed trial first chooses their numbers of workers and threads. Each may finish its current iteration, which
takes up to about 10 s.

All play with sticky actions (0.25), a frame skip of 4 and the minimal action set. A game ends after 30 minutes of play,
or after 5 without a reward or a lost life. Each library keeps its own preprocessing. After the clock has stopped, each
final policy plays new whole games with sampled actions.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil

from tests.benchmarks.peers.__main__ import Machines
from tests.benchmarks.race.contestants import CONTESTANTS, install
from tests.benchmarks.race.game import random_returns
from tests.benchmarks.race.job import GAMES, JOB_VARIABLE, RESULT, UPDATES, Job
from tests.benchmarks.race.report import draw, games_of, table
from tests.benchmarks.results import Result, append_result, read_results, select, source_commit
from zpala.system.cgroups import cpu_name

CORES = 2
POLL_S = 2.0
TRIAL_LIMIT_S = 600.0
EVALUATION_LIMIT_S = 1800.0
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108
OUTPUT_SHOWN = 4000  # characters


class MeasurementFailed(Exception):
    """A contestant has crashed or hung, or other programs have used its cores."""


def busy_seconds() -> float:
    """Returns the time for which any process has used the cores of this process."""
    times = psutil.cpu_times(percpu=True)
    return float(sum(times[core].user + times[core].nice + times[core].system for core in os.sched_getaffinity(0)))


class RunningJob:
    """Starts the program of a contestant, and watches it."""

    def __init__(self, job: Job, python: Path) -> None:
        self.folder = Path(job.folder)
        self.other_load = 0.0  # the mean number of cores that other programs have used while the clock ran
        self._job = job
        self._machines = Machines(self.folder)
        self._busy_before_s = busy_seconds()
        self._cpu_seconds: dict[int, float] = {}
        program = f"tests.benchmarks.race.with_{CONTESTANTS[job.contestant].library}"
        variables = {JOB_VARIABLE: json.dumps(asdict(job)), "CUDA_VISIBLE_DEVICES": "", "PYTHONDONTWRITEBYTECODE": ""}
        # RLlib writes into the home directory.
        self._machines.start(0, python, "-m", program, HOME=job.folder, **variables)

    def wait_until(self, is_done: Callable[[], bool], limit_s: float) -> None:
        while True:
            time.sleep(POLL_S)
            try:
                processes = self._machines.processes(0)
            except psutil.NoSuchProcess:  # The program has just ended.
                processes = []
            if self._job.time_left():
                self._measure_other_load(processes)
            if is_done():
                return
            if not processes or self._job.seconds() > limit_s:
                problem = f"it has no result after {limit_s:g} s" if processes else "it has ended without a result"
                output = (self.folder / "machine-0.txt").read_text(errors="replace")
                raise MeasurementFailed(f"{problem}:\n{output[-OUTPUT_SHOWN:]}")

    def update_times(self) -> list[float]:
        return [update["seconds"] for update in read_results(self.folder / UPDATES)]

    def update_span_s(self) -> float:
        """Returns the seconds from the end of the first update to the end of the newest."""
        times = self.update_times()
        return times[-1] - times[0] if times else 0.0

    def close(self) -> None:
        """Kills all processes, and removes the shared memory of Sample Factory, which would outlive them."""
        self._machines.close()
        for pid in self._cpu_seconds:
            for file in SHARED_MEMORY.glob(f"torch_{pid}_*"):
                file.unlink(missing_ok=True)

    def _measure_other_load(self, processes: Sequence[psutil.Process]) -> None:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                self._cpu_seconds[process.pid] = times.user + times.system
        other_s = busy_seconds() - self._busy_before_s - sum(self._cpu_seconds.values())
        self.other_load = round(other_s / self._job.seconds(), 2)


@dataclass(frozen=True)
class Race:
    """The race on one game. Every result goes into ``options.data`` at once, and is never measured again."""

    game: str
    options: argparse.Namespace
    commit: str

    def conditions(self) -> Result:
        """Returns what all results of a game must share. Hosts' names don't tell containers apart, but boots do."""
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
        return {"cpu": cpu_name(), "boot": boot, "limit_s": self.options.seconds, "episodes": self.options.episodes}

    def results(self, **fields: object) -> list[Result]:
        return select(read_results(self.options.data), game=self.game, **fields)

    def refuse_to_mix(self) -> None:
        for name, value in self.conditions().items():
            if others := [result[name] for result in self.results() if result[name] != value]:
                raise SystemExit(
                    f"{self.options.data} has results of {self.game} with {name} {others[0]} instead of {value}. "
                    "All runs of a game need the same machine and options: delete that game's lines, or change --data"
                )

    def record(self, **result: object) -> None:
        append_result(self.options.data, {"game": self.game, **result, **self.conditions(), "commit": self.commit})

    def play_randomly(self) -> None:
        if not self.results(kind="random"):
            self.record(kind="random", evaluation=random_returns(self.game, self.options.episodes))

    def complete(self, name: str, python: Path) -> None:
        """Makes the missing trials and runs of a contestant."""
        contestant = CONTESTANTS[name]
        for layout in contestant.layouts:
            if not self.results(kind="trial", contestant=name, layout=layout):
                self.time_layout(name, python, layout)
        fastest = max(self.results(kind="trial", contestant=name), key=lambda trial: trial["updates_per_s"])
        for seed in contestant.seeds:
            if not self.results(kind="run", contestant=name, seed=seed):
                self.run(name, python, fastest["layout"], seed)

    def time_layout(self, name: str, python: Path, layout: Mapping[str, int]) -> None:
        """Counts updates, not env_steps, because RLlib drops the steps for which its learner has no time."""
        print(f"{self.game}, {name}: trial of {layout}", flush=True)
        with self.start(name, python, layout, seed=0, limit_s=TRIAL_LIMIT_S) as job:
            job.wait_until(lambda: job.update_span_s() >= self.options.trial_seconds, TRIAL_LIMIT_S)
            first, *later = job.update_times()
        speed = round(len(later) / (later[-1] - first), 4)
        self.record(kind="trial", contestant=name, layout=layout, updates_per_s=speed, other_load=job.other_load)

    def run(self, name: str, python: Path, layout: Mapping[str, int], seed: int) -> None:
        print(f"{self.game}, {name}: run with seed {seed} and {layout}", flush=True)
        limit_s = self.options.seconds * CONTESTANTS[name].time_share
        with self.start(name, python, layout, seed, limit_s) as job:
            job.wait_until((job.folder / RESULT).exists, limit_s + EVALUATION_LIMIT_S)
            result = json.loads((job.folder / RESULT).read_text(encoding="utf-8"))
            updates = job.update_times()
            if not updates:
                raise MeasurementFailed("it has made no update: raise --seconds")
            result |= {"first_update_s": updates[0], "seconds": updates[-1], "other_load": job.other_load}
            result["games"] = [(game["seconds"], game["return"]) for game in read_results(job.folder / GAMES)]
        self.record(kind="run", contestant=name, layout=layout, seed=seed, **result)

    @contextmanager
    def start(
        self, name: str, python: Path, layout: Mapping[str, int], seed: int, limit_s: float
    ) -> Iterator[RunningJob]:
        """Starts the clock and the contestant. Afterwards, it kills all its processes, and checks the other load."""
        # The name is short, because it becomes a part of the paths of Ray's sockets.
        with tempfile.TemporaryDirectory(prefix="race-", ignore_cleanup_errors=True) as folder:
            job = Job(name, self.game, layout, seed, limit_s, self.options.episodes, folder, time.monotonic())
            with closing(RunningJob(job, python)) as running:
                yield running
        if running.other_load > self.options.other_load:
            raise MeasurementFailed(f"other programs have used {running.other_load} cores: repeat when they are idle")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--games", nargs="+", default=["Breakout", "KungFuMaster"], metavar="GAME")
    parser.add_argument("--contestants", nargs="+", choices=CONTESTANTS, default=list(CONTESTANTS))
    parser.add_argument("--seconds", type=float, default=900.0, help="duration of a peer's run (default: 900)")
    parser.add_argument("--trial-seconds", type=float, default=30.0, help="shortest timing of a layout (default: 30)")
    parser.add_argument("--episodes", type=int, default=30, help="number of games of a final policy (default: 30)")
    parser.add_argument(
        "--other-load", type=float, default=0.15, help="cores that other programs may use on average (default: 0.15)"
    )
    parser.add_argument("--data", type=Path, default=Path("race.jsonl"), help="the picture is written beside this file")
    options = parser.parse_args()
    if options.episodes < 2 or min(options.seconds, options.trial_seconds) <= 0:
        parser.error("--episodes must be at least 2, and --seconds and --trial-seconds must be positive")
    if sys.platform != "linux" or len(os.sched_getaffinity(0)) < CORES:
        parser.error(f"the race needs Linux and {CORES} cores")
    return options


def main() -> None:
    """Ends with exit status 1 if a contestant has failed. The others still run."""
    options = parse_options()
    commit = source_commit()  # Appending to a tracked data file would mark it as dirty.
    races = [Race(game, options, commit) for game in options.games]
    for race in races:
        race.refuse_to_mix()
    pythons = {name: install(CONTESTANTS[name].library) for name in options.contestants}
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
    missing = []
    for race in races:
        race.play_randomly()
        for name, python in pythons.items():
            try:
                race.complete(name, python)
            except MeasurementFailed as error:
                print(f"{race.game}, {name}: {error}", file=sys.stderr)
                missing.append(f"{name} on {race.game}")
    results = read_results(options.data)
    if games_of(results):
        print(table(results))
        draw(results, options.data.with_suffix(".png"))
    if missing:
        raise SystemExit(f"no result of {', '.join(missing)}: see above, and then repeat the command")


if __name__ == "__main__":
    main()
