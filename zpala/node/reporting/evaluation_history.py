"""Remembers the last evaluation of a run, and those that count for ``run.eval_patience``.

The history is a file in the node's directory, like the best model, and not an entry of the training state. The reason
is that evaluations finish between checkpoints and after the last one, and that loading a peer's state must not discard
them.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel

from zpala.runs.directory import write_atomically
from zpala.runs.model_ranking import Outcome

HISTORY_FILE = "evaluations.json"


class EvaluationHistory(BaseModel, ser_json_inf_nan="constants"):
    """The finished evaluations of a run. All ``env_steps`` are sums over all nodes."""

    key: str = ""  # the checksum of the task and the score metric by which the evaluations were compared
    count: int = 0  # the number of evaluations, which orders the files of several nodes
    env_steps: int = 0  # the env_steps of the last evaluation
    without_improvement: Sequence[int] = ()  # the env_steps of each evaluation since the last improvement
    runner_up: Sequence[Outcome] = ()  # the episodes of the best agent that hasn't beaten the controller

    def newest(self, nodes: Path) -> EvaluationHistory:
        """Returns the history with the most evaluations, among this one and those of the directories in ``nodes``."""
        histories = [self]
        for file in nodes.glob(f"*/{HISTORY_FILE}"):
            with suppress(OSError, ValueError):
                histories.append(EvaluationHistory.model_validate_json(file.read_bytes()))
        return max(histories, key=lambda history: history.count)

    def before(self, env_steps: int, key: str) -> EvaluationHistory:
        """Returns a copy without the evaluations that had another ``key``, or were made at ``env_steps`` or later.

        ``key`` is the checksum of the evaluation's environment and ranking metric. Later evaluations exist if the run
        has resumed from an earlier checkpoint.
        """
        if key != self.key:
            return EvaluationHistory(key=key, count=self.count, env_steps=self.env_steps)
        earlier = [steps for steps in self.without_improvement if steps < env_steps]
        return self.model_copy(update={"without_improvement": earlier})

    def write(self, node: Path) -> None:
        write_atomically(node / HISTORY_FILE, self.model_dump_json())
