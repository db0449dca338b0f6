"""Records that a node's rewards were implausible, so that no command uses the returns that it has measured.

The record is a file in the node's directory, because the verdict comes after the evaluations that it concerns, and
must outlast the process.
"""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel

from zpala.runs.directory import write_atomically

RETRACTION_FILE = "retraction.json"


class Retraction(BaseModel, frozen=True):
    """Says that a node's evaluations up to ``env_steps`` of all nodes don't count. With -1, all of them count."""

    env_steps: int = -1

    @classmethod
    def read(cls, node: Path) -> Retraction:
        try:
            return cls.model_validate_json((node / RETRACTION_FILE).read_bytes())
        except (OSError, ValueError):
            return cls()

    def write(self, node: Path) -> None:
        write_atomically(node / RETRACTION_FILE, self.model_dump_json())

    def covers(self, env_steps: float) -> bool:
        return env_steps <= self.env_steps
