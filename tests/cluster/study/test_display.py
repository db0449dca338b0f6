"""The time that a study has left."""

from zpala.cluster.study.display import PlannedRun, time_left_s
from zpala.runs.progress import DisplayState, progress_of


def run_of(variant, state=DisplayState.NOT_STARTED, fraction=0.0, duration_s=None):
    progress = progress_of([])._replace(fraction=fraction)
    return PlannedRun(variant, 1, None, None, state=state, progress=progress, duration_s=duration_s)


def test_waiting_runs_follow_the_active_ones_at_the_speed_of_their_variant():
    waiting = [run_of("slow"), run_of("fast", fraction=0.5), run_of("fast")]
    assert time_left_s(waiting) is None
    active = [run_of("fast", DisplayState.RUNNING, 0.5, 100), run_of("slow", DisplayState.RUNNING, 0.75, 400)]
    assert time_left_s(active) == 100
    assert time_left_s([*active, *waiting]) == 50 + 400
