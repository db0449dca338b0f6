"""The training state of a node that has neither files nor peers."""

from zpala.config.sections import Config
from zpala.experience.strategies.strategy import Strategy
from zpala.node.callbacks import CallbackRunner
from zpala.node.reporting.metrics import MetricsAggregator
from zpala.node.state.env_wrapper_states import EnvWrapperStates
from zpala.node.state.state_registry import SavedGossipState, training_state
from zpala.rl.learning.algorithm import Algorithm


class State:
    """Has the ``training`` state, and the parts that own its entries."""

    def __init__(self, config: Config, algorithm: Algorithm, strategy: Strategy) -> None:
        self.strategy = strategy
        self.report = MetricsAggregator(strategy.progress, 1, 1.0, 0.0)
        self.callbacks = CallbackRunner(config.run.callbacks)
        self.simulators = EnvWrapperStates(is_new=True)
        self.run = SavedGossipState(strategy.progress, self.callbacks)
        self.training = training_state(algorithm, strategy, self.report, self.callbacks, self.simulators, self.run)
