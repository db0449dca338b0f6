"""Reads the state of a node's process from the node's directory."""

from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from zpala.gossip.messages import EndReason, VerdictState
from zpala.runs.directory import is_locked


class ProcessStatus(BaseModel, frozen=True):
    """The host, start time and exit status of a node's latest process, according to its run.json."""

    host: str = ""
    directory: Path | None = None  # It differs from the actual path if the run was copied.
    started: str = ""  # ISO 8601
    answers: bool = False  # whether it has started its environment instances, and answers on its port
    run: str = Field("", pattern="^([0-9a-f]{16})?$")  # the run's id, once the process knows it
    reason: EndReason | None = None
    exit_code: int | None = None  # None if it still runs or was killed
    verdict: VerdictState = VerdictState.PLAUSIBLE  # whether it was like the other nodes when it ended
    evidence: str = ""  # the verdict as a sentence for the user, or "" if it was always like the others
    why_no_log: str = ""  # why the process keeps no experience log, or "" if it keeps one
    alive: bool = False  # whether it holds its lock, which may be invisible from another machine


def read_process_facts(directory: Path) -> ProcessStatus | None:
    """Reads the run.json in a node's ``directory``. Returns None if it is missing or damaged."""
    # Check the lock first. Otherwise a node that ends between the two steps would seem killed.
    alive = is_locked(directory)
    try:
        facts = ProcessStatus.model_validate_json((directory / "run.json").read_bytes())
    except OSError, ValidationError:
        return None
    return facts.model_copy(update={"alive": alive})
