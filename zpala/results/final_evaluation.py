"""The short evaluation with which ``zpala launch`` ends, where that is cheap."""

import logging
import time
from functools import partial
from pathlib import Path

from zpala.errors import Error
from zpala.results.evaluate import EvaluationOptions, PlayedEpisodes
from zpala.results.parallel_evaluation import Job, play_alone
from zpala.results.stored_evaluations import Request
from zpala.runs.manifest import newest_manifest
from zpala.runs.metrics_log import format_return

EPISODES = 10
TRAINING_MIN_S = 30.0  # A shorter run would be delayed noticeably.
TIME_SHARE = 0.1  # The evaluation may take this share of the training's time, but at most LIMIT_S.
LIMIT_S = 10.0

_log = logging.getLogger(__name__)


def describe_final_agent(run: Path, trained_s: float, episode_length: float) -> str:
    """Returns a line with the evaluation return of a finished run, or "" if the evaluation is too costly or fails.

    ``episode_length`` is the mean number of steps in the last training episodes.
    """
    if trained_s < TRAINING_MIN_S:
        return ""
    limit_s = min(LIMIT_S, TIME_SHARE * trained_s)
    try:
        manifest = next(filter(None, map(newest_manifest, run.glob("nodes/*/"))))
        # A simulator that needs worker processes may be large, or need a licence.
        if manifest.workers or EPISODES * episode_length * (manifest.simulator.step_s or 0.0) > limit_s:
            return ""
        options = EvaluationOptions(EPISODES, watch=partial(_check_time, time.monotonic() + limit_s), quiet=True)
        evaluation = play_alone(Job(str(run), partial(Request(options).evaluate, [run], "agents")))
    except Exception as error:  # The run has succeeded, whatever happens here.
        _log.info("no final evaluation: %s", error)
        return ""
    # The average of nodes that never averaged their models, and edited code, say nothing about the trained agent.
    if len(evaluation.scores) > 1 or evaluation.edited:
        return ""
    (score,) = evaluation.scores
    episodes = f"{EPISODES} episodes{'' if evaluation.greedy else ' with sampled actions'}"
    line = f"evaluation return {format_return(score.mean, score.crashed_share)} (mean of {episodes}; the final agent)"
    return f"{line}\nwarning: {evaluation.warning}" if evaluation.warning else line


def _check_time(deadline: float, _played: PlayedEpisodes) -> None:
    if time.monotonic() > deadline:
        raise Error("it takes too long")
