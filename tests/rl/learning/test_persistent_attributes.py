"""The attributes that an algorithm names in ``keep`` survive a resume, and reach a late node."""

import pytest
import torch
from torch import nn

from tests.rl.pretended_cuda import CPU, CUDA, install
from tests.rl.rollouts import agent_of, resume_from
from zpala import A2C, Context
from zpala.node.state.averaged_model import TrainingStateAdapter
from zpala.node.state.training_state import TrainingState


class Keeping(A2C):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.count = 0
        self.highest = 0.0
        self.mean = torch.zeros(2, device=self.device)
        self.predictor = nn.Linear(1, 1).to(self.device)
        for name in ("count", "highest", "mean", "predictor"):
            self.keep(name)
        self.visits = 0
        self.keep("visits", per_node=True)


def new_agent(device: torch.device = CPU) -> Keeping:
    return agent_of(Keeping, A2C.Settings(), device=device)


def trained_agent(device: torch.device = CPU) -> Keeping:
    agent = new_agent(device)
    agent.count = 2**60 + 1
    agent.highest = 0.1
    agent.mean = agent.mean + 0.5
    agent.predictor.weight.detach().fill_(3.0)
    agent.visits = 7
    return agent


def assert_trained(agent: Keeping) -> None:
    assert (agent.count, agent.highest) == (2**60 + 1, 0.1)
    assert (type(agent.count), type(agent.highest)) == (int, float)
    assert agent.mean.tolist() == [0.5, 0.5]
    assert agent.predictor.weight.item() == 3.0
    assert agent.mean.device == agent.predictor.weight.device == agent.device


def test_numbers_a_rebound_tensor_and_a_module_survive_a_resume() -> None:
    agent = new_agent()
    mean = agent.mean
    resume_from(trained_agent(), agent)
    assert_trained(agent)
    assert agent.visits == 7
    assert agent.mean is mean


@pytest.mark.parametrize(("sender", "receiver"), [(CUDA, CPU), (CPU, CUDA)], ids=["from a gpu", "to a gpu"])
def test_a_late_node_gets_the_attributes_of_the_run(
    sender: torch.device, receiver: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    with install(monkeypatch):
        model = TrainingStateAdapter(TrainingState(trained_agent(sender)))
        vectors = {name: torch.zeros(size) for name, size in model.state_sizes.items()}
        extra_state = model.capture(vectors)
        agent = new_agent(receiver)
        TrainingStateAdapter(TrainingState(agent)).load_peer_state(vectors, extra_state)
        assert_trained(agent)
        assert agent.visits == 0


@pytest.mark.parametrize(("is_inference", "dtype"), [(True, torch.float32), (False, torch.int64)])
def test_a_tensor_that_cannot_take_the_saved_values_is_replaced(is_inference: bool, dtype: torch.dtype) -> None:
    agent = new_agent()
    with torch.inference_mode(is_inference):
        agent.mean = torch.zeros(2, dtype=dtype)
    resume_from(trained_agent(), agent)
    assert_trained(agent)


def test_another_type_is_refused() -> None:
    with pytest.raises(TypeError, match="needs a number, a tensor or a module, not a Generator"):
        new_agent().keep("generator")


def test_two_names_for_one_tensor_are_refused() -> None:
    agent = new_agent()
    agent.mean = agent.max_grad_norm
    with pytest.raises(ValueError, match="the same tensor"):
        agent.keep("max_grad_norm")


def test_another_shape_is_refused_and_changes_nothing() -> None:
    agent = trained_agent()
    with pytest.raises(ValueError, match=r"mean has the shape \[1\], not \[2\]"):
        agent.run_state.load({**new_agent().run_state.state(), "mean": torch.zeros(1)})
    assert_trained(agent)
