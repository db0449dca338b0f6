import math

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import Tensor

from tests.rl.rollouts import assert_views, network_of, spec
from zpala.gossip.snapshots import delta_into
from zpala.rl.action_spaces import Discrete
from zpala.rl.models.flat_parameters import FlatParameters
from zpala.rl.models.networks import ActorCritic, Preprocessor
from zpala.rl.models.normalizer import HORIZON, Normalizer
from zpala.rl.models.trunks import CombinedTrunk
from zpala.rl.observation_layout import ObservationPart
from zpala.rl.spec import EnvironmentSpec


def observe(normalizer: Normalizer, x: Tensor, valid: Tensor, limit: float = math.inf) -> None:
    normalizer.collect(x, valid, limit)
    normalizer.count(len(valid))


def data(count: int, seed: int) -> torch.Tensor:
    """Columns of very different means and sizes."""
    x = torch.randn(count, 3, generator=torch.Generator().manual_seed(seed))
    return x * torch.tensor([1.0, 50.0, 0.01]) + torch.tensor([0.0, 300.0, 0.05 * seed])


def test_before_there_are_statistics_differences_from_the_first_observation_are_limited() -> None:
    normalizer = Normalizer(3)
    normalizer.start(torch.tensor([[0.0, 2.0, 1e6]]))
    assert normalizer(torch.tensor([[-3.0, 2.5, 1e6]])).tolist() == [[-1.0, 0.5, 0.0]]


def deviations_after(batches: list[torch.Tensor], limit: float = np.inf) -> NDArray[np.float32]:
    normalizer = Normalizer(3)
    normalizer.start(data(1, 0) * torch.tensor([0.0, 1.0, 1.0]))
    for x in batches:
        observe(normalizer, x, torch.ones(len(x), dtype=torch.bool), limit)
    return (1 / normalizer.statistics()[1]).numpy()


@pytest.mark.parametrize(("batch", "count"), [(0, 1), (1, 1), (30, 64)])
def test_a_few_extreme_observations_leave_the_statistics_as_they_were(batch: int, count: int) -> None:
    batches = [data(64, seed) for seed in range(40)]
    undisturbed = deviations_after(batches)
    batches[batch][:count] *= 1e8
    assert deviations_after(batches) == pytest.approx(undisturbed, rel=0.05)


@pytest.mark.parametrize(("limit", "counts"), [(np.inf, True), (1e9, True), (1e4, False)])
def test_frequent_extreme_observations_are_new_states_unless_they_exceed_the_limit(limit: float, counts: bool) -> None:
    batches = [data(64, seed) for seed in range(80)]
    for x in batches[20:]:
        x[::2, 0] = 1e6
    expected = float(torch.cat(batches)[:, 0].std()) if counts else 1.0
    assert deviations_after(batches, limit)[0] == pytest.approx(expected, rel=0.2 if counts else 2.0)


@pytest.mark.parametrize(("batch", "count"), [(0, 1), (1, 1), (2, 20)])
def test_an_element_is_still_protected_after_a_new_state(batch: int, count: int) -> None:
    batches = [data(256, seed) * torch.tensor([1e4, 1.0, 1.0]) for seed in range(40)]
    undisturbed = deviations_after(batches)
    batches[batch][:count, 0] = 1e12
    assert deviations_after(batches) == pytest.approx(undisturbed, rel=0.5)


def test_a_rare_state_in_a_constant_element_reaches_the_network() -> None:
    normalizer = Normalizer(1)
    x = torch.zeros(1000, 1)
    x[0] = 1e4
    observe(normalizer, x, torch.ones(1000, dtype=torch.bool))
    assert normalizer(x[:2]).flatten().tolist() == pytest.approx([10.0, 0.0], abs=0.1)


def test_mean_and_deviation_are_those_of_all_valid_observations() -> None:
    normalizer, seen = Normalizer(3), []
    for batch in range(200):
        x = data(64, batch)
        valid = torch.rand(64, generator=torch.Generator().manual_seed(batch)) < 0.7
        x[~valid] = 1e9 if batch % 2 else float("nan")
        observe(normalizer, x, valid)
        seen.append(x[valid].double().numpy())
    whole = np.concatenate(seen)
    mean, scale = normalizer.statistics()
    assert np.abs((mean.numpy() - whole.mean(0)) / whole.std(0)).max() < 0.01
    assert (1 / scale).numpy() == pytest.approx(whole.std(0), rel=1e-2)
    normalised = normalizer(torch.from_numpy(whole).float())
    assert normalised.mean(0).abs().max() < 0.02
    assert (normalised.std(0) - 1).abs().max() < 0.02
    assert normalizer(torch.tensor([[1e6, 1e6, -1e6]])).tolist() == [[10.0, 10.0, -10.0]]


def test_what_never_varies_becomes_nothing() -> None:
    normalizer = Normalizer(3)
    for _ in range(50):
        observe(normalizer, torch.tensor([[0.0, 7.0, -1e4]]).expand(100, 3), torch.ones(100, dtype=torch.bool))
    assert normalizer(torch.tensor([[0.0, 7.0, -1e4]])).abs().max() < 1e-3
    assert normalizer(torch.tensor([[5.0, 8.0, 0.0]])).isfinite().all()


def test_small_numbers_that_vary_are_seen() -> None:
    x = torch.rand(5000, 1, generator=torch.Generator().manual_seed(1)) * 2e-3
    normalizer = Normalizer(1)
    observe(normalizer, x, torch.ones(5000, dtype=torch.bool))
    normalised = normalizer(x)
    assert normalised.mean().abs() < 1e-2
    assert normalised.std() == pytest.approx(1.0, rel=1e-2)


# Kelvin, pascal, hertz, metres, something very large, and one that never varies.
READINGS = np.array([293.15, 101_325.0, 50.0, 2e-3, 3e25, 7.7])
SPREADS = np.array([0.2, 80.0, 0.02, 1e-6, 1e24, 0.0])


def readings(count: int, seed: int, shift: float = 0.0) -> torch.Tensor:
    """f32[count, 6]. ``shift``: of the mean, in deviations."""
    noise = np.random.default_rng(seed).standard_normal((count, 6)) + shift
    return torch.from_numpy((READINGS + SPREADS * noise).astype(np.float32))


def standardised(x: torch.Tensor, everything: torch.Tensor) -> NDArray[np.float64]:
    """The expected result, in float64 and without sums of squares."""
    known = everything.double().numpy()
    with np.errstate(invalid="ignore"):
        result: NDArray[np.float64] = (x.double().numpy() - known.mean(0)) / known.std(0)
    result[:, SPREADS == 0.0] = 0.0
    return result.clip(-10.0, 10.0)


def test_sensors_that_vary_by_a_fraction_of_their_value_are_seen() -> None:
    normalizer, x = Normalizer(6), readings(50_000, 1)
    normalizer.start(x[:8])
    for step in range(0, 50_000, 80):
        observe(normalizer, x[step : step + 80], torch.ones(80, dtype=torch.bool))
    moderate = [0, 1, 2, 3, 5]
    np.testing.assert_allclose(normalizer(x)[:, moderate], standardised(x, x)[:, moderate], atol=0.05)
    assert (
        normalizer(x)[:, 4].numpy() * standardised(x, x)[:, 4]
    ).mean() > 1.0  # its squares exceed float32, but the sign remains


@pytest.mark.slow
def test_nodes_that_average_know_the_statistics_of_all() -> None:
    """Five nodes whose sensors differ by up to four deviations, which average in pairs while they learn."""
    nodes = []
    for index in range(5):
        network = network_of(spec((6,)), name="mlp", hidden_sizes=(8,), normalize_observations=True)
        nodes.append((network, FlatParameters(network), readings(20_000, index, float(index))))
        network.inputs.start(nodes[-1][2][:4])
    for _, flat, _ in nodes:
        flat.parameters.copy_(nodes[0][1].parameters)  # at the start, all nodes take the parameters of one
    rng, delta = np.random.default_rng(0), np.empty(nodes[0][1].numel, np.float32)

    def average(rounds: int) -> None:
        for _ in range(rounds):
            one, other = (nodes[k][1].parameters.numpy() for k in rng.permutation(5)[:2])
            delta_into(one.copy(), other, delta)
            other += delta
            one -= delta

    for step in range(0, 20_000, 80):
        for network, _, x in nodes:
            network.inputs.observe(x[step : step + 80], torch.ones(80, dtype=torch.bool))
        average(5)
    average(200)
    everything = torch.cat([x for _, _, x in nodes])
    for network, _, x in nodes:
        assert network.inputs.normalizer is not None
        found = network.inputs.normalizer(x)
        np.testing.assert_allclose(found[:, :4], standardised(x, everything)[:, :4], atol=0.06)


@pytest.mark.slow
def test_one_observation_at_a_time_counts_as_much_as_many() -> None:
    """After a million observations, too, where one adds less to a sum of float32 than that resolves."""
    normalizer = Normalizer(1)
    with torch.no_grad():
        normalizer.weight.fill_(1.0)
        normalizer.total.fill_(0.9)
        normalizer.squares.fill_(0.9**2 + 0.025**2)
    normalizer._added_count = 1_000_000
    sums = np.array([1.0, 0.9, 0.9**2 + 0.025**2])
    x = 0.8 + 0.025 * np.random.default_rng(1).standard_normal(10_000).astype(np.float32)
    one = torch.ones(1, dtype=torch.bool)
    for value in x:
        sums = sums * np.exp(-1 / HORIZON) + (1 - np.exp(-1 / HORIZON)) * np.array([1.0, value, float(value) ** 2])
        observe(normalizer, torch.tensor([[float(value)]]), one)
    mean, scale = normalizer.statistics()
    assert mean.item() == pytest.approx(sums[1] / sums[0], abs=2e-5)
    assert 1 / scale.item() == pytest.approx(np.sqrt(sums[2] / sums[0] - (sums[1] / sums[0]) ** 2), rel=1e-2)


def test_old_observations_fade() -> None:
    normalizer = Normalizer(1)
    everything = torch.ones(200_000, dtype=torch.bool)
    for value in (0.0, 4.0):
        for _ in range(10):
            observe(normalizer, torch.full((200_000, 1), value), everything)
    old = np.exp(-2_000_000 / HORIZON) * (
        np.exp(2_000_000 / HORIZON) - 1
    )  # weights of the first and of the second half
    new = 1 - np.exp(-2_000_000 / HORIZON)
    expected = 4.0 * new / (new + old * np.exp(-2_000_000 / HORIZON))
    assert normalizer.statistics()[0].item() == pytest.approx(expected, rel=1e-3)


def test_averaging_two_nodes_merges_their_statistics() -> None:
    """One node has seen ten times as many observations as the other. One exchange suffices."""
    nodes, both = [], Normalizer(3)
    for index, count in enumerate((5_000, 500)):
        x = data(count, 3 * index)
        network = network_of(spec((3,)), name="mlp", hidden_sizes=(8,), normalize_observations=True)
        flat = FlatParameters(network)
        network.inputs.observe(x, torch.ones(count, dtype=torch.bool))
        observe(both, x, torch.ones(count, dtype=torch.bool))
        nodes.append((network, flat))
    before = [flat.parameters.numpy().copy() for _, flat in nodes]
    for (_, flat), mine, theirs in zip(nodes, before, reversed(before), strict=True):
        delta = np.empty_like(mine)
        delta_into(theirs, mine, delta)
        flat.parameters.add_(torch.from_numpy(delta))
    expected_mean, expected_scale = both.statistics()
    for network, _ in nodes:
        assert isinstance(network.inputs.normalizer, Normalizer)
        mean, scale = network.inputs.normalizer.statistics()
        torch.testing.assert_close(mean, expected_mean, rtol=1e-2, atol=1e-4)
        torch.testing.assert_close(scale, expected_scale, rtol=1e-2, atol=0)


def test_statistics_have_no_gradient_and_lie_in_the_flat_vector() -> None:
    network = network_of(spec((3,)), name="mlp", hidden_sizes=(8,), normalize_observations=True)
    flat = FlatParameters(network)
    network.inputs.observe(data(100, 1), torch.ones(100, dtype=torch.bool))
    assert_views(network, flat)
    assert flat.named_parameters()["inputs.normalizer.total"].abs().max() > 0
    policy, values = network(data(10, 1))
    (policy.sum() + values.sum()).backward()
    for name, gradient in flat.views(flat.gradients).items():
        assert bool(gradient.any()) is not name.startswith("inputs."), name
    assert "normalized mlp" in network.describe()


PARTS = (
    ObservationPart("place", (2,), np.dtype("float32"), 0),
    ObservationPart("picture", (3, 40, 40), np.dtype("uint8"), 16),
    ObservationPart("bytes", (5,), np.dtype("uint8"), 16 + 4800),
    ObservationPart("grid", (2, 2), np.dtype("float32"), 16 + 4800 + 16),
)
PACKED = EnvironmentSpec("test", (16 + 4800 + 32,), np.dtype("uint8"), Discrete(3), 1, False, "test", PARTS)


def rows(count: int) -> tuple[torch.Tensor, dict[str, np.ndarray]]:
    rng = np.random.default_rng(0)
    packed = np.zeros((count, *PACKED.observation_shape), dtype=np.uint8)
    parts: dict[str, np.ndarray] = {}
    for part in PARTS:
        shape = (count, *part.shape)
        parts[part.name] = (
            rng.normal(size=shape).astype(np.float32)
            if part.dtype == "float32"
            else rng.integers(0, 256, shape, np.uint8)
        )
        packed[:, part.offset : part.offset + part.nbytes] = parts[part.name].reshape(count, -1).view(np.uint8)
    return torch.from_numpy(packed), parts


def test_packed_rows_come_apart() -> None:
    packed, parts = rows(6)
    vector, image = Preprocessor(PACKED, ["picture"], None, unpacks=True)(packed)
    expected = np.concatenate([parts["place"], parts["bytes"] / np.float32(255), parts["grid"].reshape(6, 4)], axis=1)
    np.testing.assert_allclose(vector.numpy(), expected, rtol=1e-6)
    assert np.array_equal(image.numpy(), parts["picture"])
    # A part of a bigger memory, as the rollout gives it.
    again = Preprocessor(PACKED, ["picture"], None, unpacks=True)(packed[1:4])
    assert torch.equal(again[0], vector[1:4])
    assert torch.equal(again[1], image[1:4])


@pytest.mark.parametrize("name", ["auto", "mlp", "nature_cnn", "nips_cnn", "impala_resnet"])
@pytest.mark.parametrize("separate", [False, True])
def test_every_part_reaches_both_heads(name: str, separate: bool) -> None:
    network = network_of(PACKED, name=name, hidden_sizes=(8,), separate_critic=separate, normalize_observations=True)
    assert isinstance(network, ActorCritic)
    assert isinstance(network.trunk, CombinedTrunk)
    packed, _ = rows(4)
    before = network(packed)
    for part in PARTS:
        changed = packed.clone()
        other = np.full((4, *part.shape), 3, part.dtype).reshape(4, -1).view(np.uint8)
        changed[:, part.offset : part.offset + part.nbytes] = torch.from_numpy(other)
        after = network(changed)
        assert not torch.allclose(before.policy, after.policy, rtol=0, atol=1e-7), part.name
        assert not torch.allclose(before.values, after.values, rtol=0, atol=1e-6), part.name


def test_a_packed_row_without_an_image_needs_no_network_for_images() -> None:
    small = EnvironmentSpec("test", (16,), np.dtype("uint8"), Discrete(3), 1, False, "test", PARTS[:1])
    assert network_of(small, hidden_sizes=(8,)).describe() == "mlp 2 x 2-8 tanh, policy 3, value 1"  # as for one vector


def test_an_image_loses_the_mean_of_the_valid_ones_also_with_reused_activations() -> None:
    network = network_of(spec((4, 36, 40), "uint8"), name="small_cnn", normalize_observations=True, channels_last=True)
    images = torch.randint(256, (3, 4, 36, 40), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    network.inputs.observe(images, torch.tensor([True, False, True]))
    torch.testing.assert_close(network.inputs(images), (images - images[::2].float().mean(0)) * 8 / 255)

    def gradients(batch: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return torch.autograd.grad(network(batch).values.sum(), list(network.trunk.parameters()))

    expected = gradients(images)
    with network.activations.keeping(0, 3):
        network(images)
    with network.activations.recalling():
        torch.testing.assert_close(gradients(torch.zeros_like(images)), expected)
