"""Starts the runs of a study through their launchers: side by side here, in turn over ssh or on Ray, at once on Slurm.

Each local run has a thread in this process, so all runs share one import of PyTorch, and its fork server.
"""

import signal
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path

from zpala.cluster.control_loop import signals
from zpala.cluster.launch import Launcher, StudyLink, submitted_to_slurm
from zpala.cluster.study.display import REDRAW_S, SUBMITTED, PlannedRun, StudyDisplay
from zpala.cluster.study.plan import StudyPlan
from zpala.errors import FINISHED_CODES, ConfigError, Error, ExitCode, list_names
from zpala.runs.directory import STOP_REQUEST
from zpala.runs.progress import DisplayState
from zpala.system.cgroups import CORES_VARIABLE
from zpala.system.command_start import mark_command_start
from zpala.system.device_choice import FIRST_GPU_VARIABLE

_STOPPED_CODES = (ExitCode.STOPPED, ExitCode.INTERRUPTED, ExitCode.HANGUP)


class Scheduler:
    """Trains ``runs`` in their order, and records in each how it has ended. ``folder`` is the study's, if it has one.

    Attributes:
        received: The signals that have arrived. After one of them or ``zpala stop``, no further run starts.
    """

    def __init__(self, runs: Sequence[PlannedRun], folder: Path | None, display: StudyDisplay) -> None:
        self.received: list[int] = []
        self._runs = runs
        self._folder = folder
        self._display = display

    def run_here(self, plan: StudyPlan, gpus: int) -> None:
        waiting = deque(self._runs)
        training: dict[Future[None], PlannedRun] = {}
        first_gpus: dict[PlannedRun, int] = {}
        with signals(self.received), ThreadPoolExecutor(plan.runs, "run of a study") as threads:
            try:
                while training or (waiting and not self._is_stopped()):
                    if (
                        waiting
                        and plan.has_room(waiting[0].nodes, [run.nodes for run in training.values()])
                        and not self._is_stopped()
                    ):
                        run = waiting.popleft()
                        first_gpus[run] = _least_used_gpu(
                            {other: first_gpus[other] for other in training.values()}, gpus
                        )
                        variables = {CORES_VARIABLE: str(plan.cores_per_node), FIRST_GPU_VARIABLE: str(first_gpus[run])}
                        run.state = DisplayState.STARTING
                        training[threads.submit(self._launch, run, variables)] = run
                        continue
                    for future in wait(training, REDRAW_S, FIRST_COMPLETED).done:
                        del training[future]
                        future.result()
                    self._pass_on_stop_request([run.directory for run in training.values()])
                    self._display.refresh()
            finally:
                if training:  # After an exception, the threads would train on.
                    self.received.append(signal.SIGTERM)

    def run_in_turn(self) -> None:
        for run in self._runs:
            if self._is_stopped():
                return
            self._display.pause()  # The launcher shows its own progress bars while it connects.
            run.state = DisplayState.STARTING
            self._launch(run, {})

    def run_on_slurm(self) -> None:
        """Submits all runs, and watches them one after another. The display reads the files of the others."""
        launchers = [self._launcher_of(run, {}) for run in self._runs]
        with submitted_to_slurm(launchers, self.received) as submitted, signals(self.received):
            for run in self._runs:
                run.state = SUBMITTED
            for run, jobs in zip(self._runs, submitted, strict=True):
                run.state = DisplayState.QUEUED
                self._record(run, partial(jobs.watch, self.received))

    def _launcher_of(self, run: PlannedRun, variables: Mapping[str, str]) -> Launcher:
        link = StudyLink(partial(self._display.open_run, run), self.received, variables)
        return run.launcher.for_run(run.seed, run.directory if self._folder else None, run.nodes, link)

    def _launch(self, run: PlannedRun, variables: Mapping[str, str]) -> None:
        def launch() -> int:
            if edited := run.launcher.manifest.edited_files():
                raise ConfigError(
                    f"{list_names(edited)} has changed since the study began, so this run would differ from the "
                    "others. Undo the change, or give the variant a new name."
                )
            mark_command_start()  # Each run gets the whole of a budget in time.
            return self._launcher_of(run, variables).run().status

        self._record(run, launch)

    def _record(self, run: PlannedRun, launch: Callable[[], int]) -> None:
        """Calls ``launch``, and records its exit status or its error in ``run``."""
        try:
            run.status = launch()
        except Error as error:
            run.status = error.exit_code
            run.result = f"failed: {error}".rstrip(".")
        if run.state == SUBMITTED:  # The launcher has left it running.
            return
        if run.status in FINISHED_CODES:
            run.state = DisplayState.FINISHED
        else:
            run.state = DisplayState.STOPPED if run.status in _STOPPED_CODES else DisplayState.FAILED
        self._display.show_end(run)

    def _is_stopped(self) -> bool:
        return bool(self.received) or self._has_stop_request()

    def _has_stop_request(self) -> bool:
        return self._folder is not None and (self._folder / STOP_REQUEST).exists()

    def _pass_on_stop_request(self, directories: Sequence[Path | None]) -> None:
        """Stops all runs together after ``zpala stop``, which would miss a run that is just starting."""
        for directory in filter(None, directories) if self._has_stop_request() else ():
            with suppress(OSError):
                (directory / STOP_REQUEST).touch()


def _least_used_gpu(first_gpus: Mapping[PlannedRun, int], gpus: int) -> int:
    """Returns the GPU with the fewest nodes. The nodes of a run take the GPUs in turn, from its first one on."""
    if not gpus:
        return 0
    nodes = Counter((first + rank) % gpus for run, first in first_gpus.items() for rank in range(run.nodes))
    return min(range(gpus), key=lambda gpu: nodes[gpu])
