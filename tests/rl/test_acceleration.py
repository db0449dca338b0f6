"""Accelerations don't change results, apart from rounding."""

import pytest
import torch

from tests.rl.learning.test_cuda_graphs import CASES, CPU, agent_of, learn
from tests.rl.tape import TapeRecorder
from zpala.rl.learning import cuda_graphs
from zpala.rl.models.lstm import LSTM

UPDATES = 6  # with graphs: some warm up and record
GRAPHS = ["a2c images", "a2c squashed", "a2c lstm", "ppo", "ppo lstm", "nstep_q", "dqn", "sac"]


@pytest.mark.parametrize(
    ("acceleration", "case"),
    [
        ("activations", "a2c images"),
        ("graphs", "ppo"),
        *(pytest.param("activations", case, marks=pytest.mark.slow) for case in ("a2c resnet", "nstep_q images")),
        *(pytest.param("graphs", case, marks=pytest.mark.slow) for case in GRAPHS if case != "ppo"),
    ],
)
def test_an_acceleration_changes_nothing_but_the_rounding(
    acceleration: str, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Actions, gradients, parameters, statistics and targets of some updates. Recorded graphs give the same bits."""
    given, functions = CASES[case][2], CASES[case][4]
    monkeypatch.setattr(
        LSTM, "forward", LSTM._step_by_step
    )  # as on CUDA, where the layout of sequences would depend on values
    updates = UPDATES if acceleration == "graphs" else 2
    expected = list(learn(agent_of(case, CPU), given, CPU, updates))

    fast = agent_of(case, CPU, reuse_activations=acceleration == "activations")
    if acceleration == "graphs":
        monkeypatch.setattr(cuda_graphs, "WARM_UP_RUNS", 1)
        fast.executor = cuda_graphs.GraphExecutor(TapeRecorder())
    found = list(learn(fast, given, CPU, updates))

    for one, other in zip(expected, found, strict=True):
        for wanted, tensor in zip(one, other, strict=True):
            if acceleration == "graphs" or not wanted.is_floating_point():
                assert torch.equal(tensor, wanted)
            else:
                assert torch.linalg.vector_norm(tensor - wanted) < 0.01 * torch.linalg.vector_norm(wanted) + 1e-4
    if acceleration == "graphs":
        assert isinstance(fast.executor, cuda_graphs.GraphExecutor)
        assert set(fast.executor.recorded) == functions
