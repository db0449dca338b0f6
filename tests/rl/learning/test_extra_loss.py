"""The user's term in the loss of A2C and PPO."""

import pytest
import torch
from torch import nn

import zpala
from examples.reward_prediction import RewardPrediction
from tests.node.test_overlapping_collector import LSTM, Node
from tests.results.test_evaluate import save
from tests.rl.learning.test_cuda_graphs import ENVS, IMAGES, STEPS, Slab, learn
from tests.rl.pretended_cuda import CPU, CUDA, install
from tests.rl.rollouts import act_everywhere, spec
from zpala.config.precedence import load_config
from zpala.environments.stepping.preflight import find_format
from zpala.errors import ConfigError
from zpala.node.loop.overlapping_collector import OverlappingCollector
from zpala.node.setup.build import create_algorithm
from zpala.results.onnx_export import export
from zpala.rl.algorithm_lookup import runs_shipped_steps
from zpala.rl.learning import cuda_graphs
from zpala.rl.learning.algorithm import learn_from

EXAMPLE = "examples.reward_prediction:RewardPrediction"
BASES = {"a2c": EXAMPLE, "ppo": f"{__name__}:PredictingPPO"}
SMALL_PPO = {"algorithm.epochs": 2, "algorithm.minibatch_size": 8}


class PredictingPPO(zpala.PPO):
    class Settings(zpala.PPOSettings):
        reward_coefficient: float = 1.0

    extra_module = vars(RewardPrediction)["extra_module"]
    extra_loss = RewardPrediction.extra_loss


def agent_of(name, given=None, device=CPU, **settings):
    config = load_config(None, {"algorithm.name": name, "environment.num_envs": ENVS, **settings})
    return create_algorithm(config, given or spec(), 0, device)


@pytest.fixture
def subclass(monkeypatch):
    """Returns a function that creates a subclass, and returns its name."""

    def create(base=zpala.A2C, **attributes):
        monkeypatch.setitem(globals(), "Mine", type("Mine", (base,), attributes))
        return f"{__name__}:Mine"

    return create


@pytest.fixture
def cuda(monkeypatch):
    monkeypatch.setattr(cuda_graphs, "WARM_UP_RUNS", 1)
    with install(monkeypatch) as device:
        yield device


def trained(agent, given=None, updates=3):
    list(learn(agent, given or spec(), agent.device, updates))
    return {name: parameter.detach().cpu() for name, parameter in agent.network.named_parameters()}


@pytest.mark.parametrize("base", BASES)
def test_only_the_term_distinguishes_a_run_from_its_baseline(base):
    settings = {"algorithm.max_grad_norm": 1e6} | (SMALL_PPO if base == "ppo" else {})
    baseline = trained(agent_of(base, **settings))
    unweighted = trained(agent_of(BASES[base], **settings, **{"algorithm.reward_coefficient": 0.0}))
    weighted = trained(agent_of(BASES[base], **settings))
    assert all(torch.equal(parameter, unweighted[name]) for name, parameter in baseline.items())
    for name in ("trunk.hidden.0.weight", "extra_module.weight"):
        assert not torch.allclose(weighted[name], unweighted[name])


@pytest.mark.parametrize("lstm", [{}, LSTM], ids=["plain", "lstm"])
@pytest.mark.parametrize("base", [zpala.A2C, zpala.PPO])
def test_a_row_of_the_batch_is_one_step_of_the_rollout(subclass, base, lstm):
    batches = []

    def extra_loss(self, batch):
        torch.testing.assert_close(self.network.policy(batch.features), batch.policy)
        torch.testing.assert_close(self.network.value(batch.critic_features).squeeze(-1), batch.values)
        batches.append(batch)
        batch.log(seven=torch.tensor(7))

    agent = agent_of(subclass(base, extra_loss=extra_loss), **lstm, **(SMALL_PPO if base is zpala.PPO else {}))
    slab = Slab(agent, spec(), CPU)
    slab.fill(5)
    rollout = slab.rollout
    rollout.rewards.copy_(torch.arange(STEPS * ENVS).view(STEPS, ENVS))
    act_everywhere(agent, rollout)
    named = learn_from(agent, rollout, 1e-3, 0.25).named
    assert (named["seven"], named["extra_loss"]) == (7.0, 0.0)
    assert named["entropy"] == pytest.approx(torch.tensor(float(spec().actions.n)).log().item(), abs=0.01)
    for batch in batches:
        cells = batch.rewards[batch.valid].long()
        for name in ("observations", "actions", "terminated", "truncated", "valid"):
            assert torch.equal(getattr(batch, name)[batch.valid], getattr(rollout, name).flatten(0, 1)[cells]), name
        assert batch.extra.keys() == rollout.extra.keys()
        assert (batch.by_step(batch.rewards).diff(dim=0) == ENVS).all()
        assert batch.progress == 0.25
    assert batches[0].num_steps == (1 if base is zpala.PPO and not lstm else STEPS)


def test_reused_activations_give_the_same_gradient_and_a_second_pass_computes_its_own(subclass):
    def extra_loss(self, batch):
        mirrored = self.network.trunk(self.network.inputs(batch.observations.flip(-1)))
        return batch.mean((mirrored - batch.features).square().mean(-1))

    name = subclass(extra_loss=extra_loss)
    reusing, plain = (agent_of(name, IMAGES, **{"network.name": "small_cnn"}) for _ in range(2))
    plain._reuse_activations = False
    (found,), (expected,) = (learn(agent, IMAGES, CPU, 1) for agent in (reusing, plain))
    assert reusing.network.activations._kept
    torch.testing.assert_close(found[1], expected[1], rtol=1e-3, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("lstm", [{}, LSTM], ids=["plain", "lstm"])
def test_an_overlapping_gpu_node_records_the_term_in_each_of_its_optimiser_steps(cuda, lstm):
    settings = {"run.deterministic": True, "algorithm.optimizer": "adam", "algorithm.optimizer_epsilon": 0.1}
    settings |= lstm | {"algorithm.name": EXAMPLE}
    node, reference = Node(settings, CUDA), Node(settings)
    torch.testing.assert_close(node.trained(8), reference.trained(8), rtol=1e-3, atol=1e-4)
    assert isinstance(node.collector, OverlappingCollector)
    assert node.algorithm.optimizer.steps == 8 * 4
    assert "A2C._steps" in node.algorithm.executor.recorded
    assert node.algorithm.network.extra_module.weight.grad.cpu().any()


class Counting(PredictingPPO):
    calls = 0

    def extra_loss(self, batch):
        self.calls += 1
        return self.calls * super().extra_loss(batch)


class Weighted(PredictingPPO):
    def extra_loss(self, batch):
        return self.weight * batch.progress * super().extra_loss(batch)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Weighted", "Counting"])
def test_ppo_on_a_gpu_follows_the_python_values_of_the_hook(cuda, name):
    on_gpu, on_cpu = (agent_of(f"{__name__}:{name}", device=device, **SMALL_PPO) for device in (CUDA, CPU))
    for weight in (1.0, 30.0):  # A callback may change it.
        on_gpu.weight = on_cpu.weight = weight
        torch.testing.assert_close(trained(on_gpu), trained(on_cpu), rtol=1e-3, atol=1e-4)
    assert ("PPO._gradient" in getattr(on_gpu.executor, "recorded", ())) == (name == "Weighted")


def test_another_override_turns_the_fast_paths_off(subclass):
    assert runs_shipped_steps(EXAMPLE)
    assert runs_shipped_steps(subclass(zpala.A2C, DEFAULTS={"environment.num_envs": 4}))
    assert not runs_shipped_steps(subclass(RewardPrediction, update=lambda *arguments: None))


def with_own_head(self, context):
    zpala.A2C.__init__(self, context)
    self.head = nn.Linear(64, 1)


def logging_entropy(self, batch):
    batch.log(entropy=batch.values.mean())


@pytest.mark.parametrize(
    ("attributes", "problem"),
    [
        ({"minimize": lambda self, *arguments: zpala.A2C.minimize(self, *arguments)}, "minimize, which A2C never"),
        ({"minimize": lambda *_: None, "update": lambda *arguments: zpala.A2C.update(*arguments)}, "minimize"),
        ({"base": zpala.NStepQ, "extra_loss": lambda *_: None}, "extra_loss, which NStepQ never"),
        ({"extra_loss": lambda self, batch: batch.values}, "scalar"),
        ({"extra_loss": lambda self, batch: batch.values.mean().detach()}, "gradient"),
        ({"extra_loss": logging_entropy}, "logs entropy"),
        ({"__init__": with_own_head, "extra_loss": lambda self, batch: self.head(batch.features).mean()}, "self.head"),
        ({"extra_module": lambda *_: nn.Linear(1, 1)}, "classmethod"),
        ({"extra_module": classmethod(lambda *_: nn.BatchNorm1d(1))}, "buffer"),
        ({"extra_module": classmethod(lambda *_: nn.LazyLinear(1))}, "lazy"),
    ],
)
def test_a_mistake_that_would_have_no_effect_is_an_error(subclass, attributes, problem):
    with pytest.raises(ConfigError, match=problem):
        trained(agent_of(subclass(**attributes)), updates=1)


def step_of(algorithm):
    return algorithm.minimize(algorithm.network.value.bias.sum(), 0.1)


def test_an_override_of_minimize_is_allowed_if_the_users_update_calls_it(subclass):
    name = subclass(minimize=lambda *_: "mine", update=lambda self, *_: step_of(self))
    assert agent_of(name).update(None, 0.1, 0.0) == "mine"


@pytest.mark.slow
def test_a_run_with_an_extra_module_plays_and_exports(tmp_path):
    config = load_config(None, {"algorithm.name": EXAMPLE})
    agent = create_algorithm(config, find_format(config.environment).spec, 0, CPU)
    parameters = {name: tensor.numpy() + 1.0 for name, tensor in agent.flat.named_parameters().items()}
    save(tmp_path / "run", "n0", config, parameters)
    assert torch.equal(
        zpala.load_policy(tmp_path / "run").module.extra_module.bias, agent.network.extra_module.bias + 1.0
    )
    export(tmp_path / "run", tmp_path / "policy.onnx")  # It compares the file's results with PyTorch's.
    assert (tmp_path / "policy.onnx").stat().st_size
