import numpy as np
import pytest
import torch

from tests.rl.rollouts import spec
from zpala.rl.action_spaces import Box, Discrete, MultiDiscrete
from zpala.rl.rollout import PerStep, Rollout
from zpala.rl.spec import EnvironmentSpec


def rollout(dtype: str = "float32") -> Rollout:
    return Rollout(
        EnvironmentSpec("test", (2,), np.dtype(dtype), Discrete(3), 1, False, "test"), num_steps=4, num_envs=5
    )


def test_shapes_and_types() -> None:
    assert {name: (tuple(t.shape), t.dtype) for name, t in rollout().tensors().items()} == {
        "observations": ((5, 5, 2), torch.float32),
        "actions": ((4, 5), torch.int64),
        "rewards": ((4, 5), torch.float32),
        "raw_rewards": ((4, 5), torch.float32),
        "terminated": ((4, 5), torch.bool),
        "truncated": ((4, 5), torch.bool),
        "valid": ((4, 5), torch.bool),
        "final_observations": ((4, 5, 2), torch.float32),
    }
    assert rollout("uint8").observations.dtype is torch.uint8


def test_actions_of_any_space() -> None:
    for space, dtype in ((MultiDiscrete((2, 3)), torch.int64), (Box((-1.0,) * 3, (1.0,) * 3), torch.float32)):
        columns = Rollout(EnvironmentSpec("test", (2,), np.dtype("float32"), space, 1, False, "test"), 4, 5)
        assert (tuple(columns.actions.shape), columns.actions.dtype) == ((4, 5, *space.shape), dtype)
        chosen = 1 + torch.arange(2 * space.shape[0]).reshape(2, -1).to(dtype)
        columns.set_actions(1, 2, 4, chosen)
        assert columns.action(1, 2, 4).tolist() == chosen.tolist()
        assert (columns.actions > 0).any(-1).nonzero().tolist() == [[1, 2], [1, 3]]


def test_a_row_is_a_window_on_the_slab() -> None:
    columns = rollout()
    row = columns.row(1, 2, 4)
    row.next_observation[...] = 1.0
    row.final_observation[...] = 2.0
    row.reward[...] = 3.0
    row.terminated[...] = True
    row.truncated[...] = True
    row.valid[...] = True
    assert (columns.observations == 1.0).nonzero().tolist() == [[2, n, i] for n in (2, 3) for i in (0, 1)]
    assert (columns.final_observations == 2.0).nonzero().tolist() == [[1, n, i] for n in (2, 3) for i in (0, 1)]
    for tensor in (columns.rewards == 3.0, columns.terminated[:3], columns.truncated, columns.valid):
        assert tensor.nonzero().tolist() == [[1, 2], [1, 3]]
    assert columns.valid_steps() == 2


def test_actions_go_in_and_out() -> None:
    columns = rollout()
    columns.set_actions(3, 1, 4, torch.tensor([2, 0, 1]))
    assert columns.action(3, 1, 4).tolist() == [2, 0, 1]
    assert columns.action(3, 1, 4).dtype == np.int64
    assert columns.actions[3, 1:4].tolist() == [2, 0, 1]


def test_carry_moves_the_last_observation_to_the_front() -> None:
    columns = rollout()
    columns.observation(4, 0, 5)[...] = np.arange(10).reshape(5, 2)
    columns.carry()
    assert columns.observation(0, 0, 5).tolist() == np.arange(10).reshape(5, 2).tolist()
    assert np.shares_memory(columns.arrays()["observations"], columns.row(0, 0, 5).next_observation)


def test_the_algorithms_own_tensors_are_there() -> None:
    spec = EnvironmentSpec("test", (2,), np.dtype("float32"), Discrete(3), 1, False, "test")
    columns = Rollout(
        spec, 4, 5, extra={"values": PerStep(), "state": PerStep(torch.float32, (7,)), "count": PerStep(torch.int64)}
    )
    assert {name: (tuple(t.shape), t.dtype) for name, t in columns.extra.items()} == {
        "values": ((4, 5), torch.float32),
        "state": ((4, 5, 7), torch.float32),
        "count": ((4, 5), torch.int64),
    }
    assert columns.copies().keys() == columns.tensors().keys() | columns.extra.keys()
    columns.extra["values"].fill_(3.0)
    assert (columns.copies()["values"] == 3.0).all()
    with pytest.raises(ValueError, match="the rollout has rewards already"):
        Rollout(spec, 4, 5, extra={"rewards": PerStep()})


def test_an_action_that_its_mask_forbids_is_found() -> None:
    masked = EnvironmentSpec("test", (3,), np.dtype(np.float32), MultiDiscrete((2, 3)), 1, False, "test").with_masks()
    assert masked.masked is not None
    rollout = Rollout(masked, 2, 2)
    masks = rollout.observations[..., masked.masked.mask.offset :][..., :5]
    masks.fill_(1)
    masks[1, 0, 3] = 0  # action 1 of the second choice
    rollout.valid.fill_(True)
    rollout.actions.fill_(1)
    assert rollout.has_illegal_actions()
    rollout.valid[1, 0] = False
    assert not rollout.has_illegal_actions()
    rollout.valid[1, 0] = True
    rollout.actions[1, 0, 1] = 2
    assert not rollout.has_illegal_actions()


def test_the_step_before_a_crash_is_truncated_at_its_last_good_observation() -> None:
    rollout = Rollout(spec((1,)), 3, 3)
    rollout.observations.copy_(torch.arange(12).view(4, 3, 1))
    rollout.valid.copy_(torch.tensor([[1, 1, 1], [0, 0, 1], [1, 1, 1]]))
    rollout.terminated.copy_(torch.tensor([[0, 1, 0], [0, 0, 0], [0, 0, 0]]))  # the second column only resets
    rollout.truncate_before_gaps()
    assert rollout.truncated.nonzero().tolist() == [[0, 0]]
    assert rollout.final_observations[0, 0].item() == 3
