"""A faulty node's checkpoints stay out of a run's results."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.results.test_evaluate import save
from zpala.config.precedence import load_config
from zpala.runs.trained_models import load_agents


@pytest.mark.parametrize(
    ("nodes", "fault", "left_out"),
    [
        (3, "none", False),
        (3, "parameters", True),
        (3, "statistics", False),
        (3, "parameters without voting", False),
        (2, "parameters", False),
        (2, "disputed", True),
        (2, "ended", True),
    ],
)
def test_the_checkpoint_of_a_faulty_node_is_not_averaged(
    tmp_path: Path, nodes: int, fault: str, left_out: bool
) -> None:
    config = load_config(None, {"environment.id": "CartPole-v1", "gossip.voting": "voting" not in fault})
    for rank in range(nodes):
        own_fault = "" if rank else fault
        model = {
            "w": np.full(4, 2.0 if "parameters" in own_fault else 1.0 + 0.01 * rank, np.float32),
            "inputs.normalizer.squares": np.full(4, 1e6 if own_fault == "statistics" else 1.0 + rank, np.float32),
        }
        verdict = "disputed" if own_fault == "disputed" else "plausible"
        save(tmp_path, f"n{rank}", config, model, verdict=verdict)
    if fault == "ended":
        (tmp_path / "nodes/n0/run.json").write_text(json.dumps({"verdict": "ended"}))
    checkpoints, missing = load_agents([tmp_path])
    assert [saved.node for saved in checkpoints] == [f"n{rank}" for rank in range(int(left_out), nodes)]
    assert ["--node n0" in message for message in missing] == ([True] if left_out else [])
    assert [saved.node for saved in load_agents([tmp_path], "n0")[0]] == ["n0"]
