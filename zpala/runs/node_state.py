"""The states of a node, and what its directory says about it.

``zpala status``, ``stop``, ``dashboard`` and ``launch`` share this module.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path

from pydantic import BaseModel, ValidationError

from zpala.errors import ExitCode
from zpala.gossip.messages import EndReason
from zpala.runs.directory import is_locked


class State(StrEnum):
    """The status shown for a node that is starting, has ended, or has trouble with its peers.

    A node that trains normally has none of these values. Its ``Phase`` is shown instead.
    """

    NOT_STARTED = "not started"
    STARTING = "starting"  # its process lives, but doesn't answer yet
    ENDING = "ending"  # its process lives, but has closed its port

    # The node answers, but doesn't average.
    OTHER_SETTING = "other setting"
    OTHER_RUN = "other run"
    SEPARATED = "separated"  # it hears from none of the other nodes that answer
    NOT_AVERAGING = "does not average"

    # The node has trained, and doesn't answer any more.
    STOPPED = "stopped"  # its port is open: the process is suspended, or hangs
    ENDED = "ended"  # it has told its peers that it leaves
    KILLED = "killed"  # its process has ended without an exit status
    GONE = "gone"  # neither files nor peers tell how it ended

    # The node's exit status is known.
    FINISHED = "finished"
    INTERRUPTED = "interrupted"
    FAILED = "failed"

    @staticmethod
    def after_exit(exit_code: int) -> State:
        """Returns FINISHED, INTERRUPTED or FAILED for the exit status of a node's process."""
        if exit_code in (ExitCode.FINISHED, ExitCode.TARGET_MISSED):
            return State.FINISHED
        if exit_code in (ExitCode.STOPPED, ExitCode.HANGUP, ExitCode.INTERRUPTED):
            return State.INTERRUPTED
        return State.FAILED


class ProcessFacts(BaseModel, frozen=True):
    """Where and when a node's latest process ran, and how it ended, according to its run.json.

    Attributes:
        host: The name of the machine that the process was started on.
        started: The time of its start, in ISO 8601.
        reason: The reason why its training ended, or None until then.
        checkpoint: The node's newest checkpoint at the end of training.
        finished: The time of its end, or None if it still runs or was killed.
        exit_code: Its exit status, or None if it still runs or was killed.
        alive: Whether the process still runs, judged by its lock on the node's directory. The lock
            of a process on another machine may be invisible.
    """

    host: str = ""
    started: str = ""
    reason: EndReason | None = None
    checkpoint: Path | None = None
    finished: str | None = None
    exit_code: int | None = None
    alive: bool = False


def read_process_facts(directory: Path) -> ProcessFacts | None:
    """Reads the host, times and exit status of a node's latest process, and whether it runs.

    Returns None if the run.json in the node's ``directory`` is missing or damaged.
    """
    # Check the lock first. Otherwise a node that ends between the two steps would seem killed.
    alive = is_locked(directory)
    try:
        facts = ProcessFacts.model_validate_json((directory / "run.json").read_bytes())
    except (OSError, ValidationError):
        return None
    return facts.model_copy(update={"alive": alive})
