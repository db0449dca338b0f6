"""What the directory of a node says about its process."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from zpala.gossip.messages import EndReason
from zpala.runs.directory import is_locked


class ProcessFacts(BaseModel, frozen=True):
    """Where and when a node's latest process ran, and how it ended, according to its run.json.

    Attributes:
        host: The name of the machine that the process was started on.
        directory: The node's directory at that time. A copy of the run has another one.
        started: The time of its start, in ISO 8601.
        answers: Whether it has started its simulators, and begun to answer on its port.
        run: The id of the run that it trains in, in hex digits, or "" until it knows that.
        reason: The reason why its training ended, or None until then.
        exit_code: Its exit status, or None if it still runs or was killed.
        alive: Whether the process still runs, judged by its lock on the node's directory. The lock
            of a process on another machine may be invisible.
    """

    host: str = ""
    directory: Path | None = None
    started: str = ""
    answers: bool = False
    run: str = Field("", pattern="^([0-9a-f]{16})?$")
    reason: EndReason | None = None
    exit_code: int | None = None
    alive: bool = False


def read_process_facts(directory: Path) -> ProcessFacts | None:
    """Reads the run.json in a node's ``directory``. Returns None if it is missing or damaged."""
    # Check the lock first. Otherwise a node that ends between the two steps would seem killed.
    alive = is_locked(directory)
    try:
        facts = ProcessFacts.model_validate_json((directory / "run.json").read_bytes())
    except (OSError, ValidationError):
        return None
    return facts.model_copy(update={"alive": alive})
