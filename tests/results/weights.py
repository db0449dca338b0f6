"""Parameters of an untrained network whose actions vary with the observation."""

import numpy as np
from numpy.typing import NDArray

from tests.results.test_evaluate import spec_of
from zpala.config.sections import Config
from zpala.rl.algorithm_lookup import find_algorithm
from zpala.rl.models.networks import build_network


def varying_parameters(config: Config) -> dict[str, NDArray[np.float32]]:
    heads = find_algorithm(config.algorithm.name).CAPABILITIES.heads
    network = build_network(spec_of(config), config.network, heads, seed=1)
    parameters = {name: parameter.detach().numpy().copy() for name, parameter in network.named_parameters()}
    parameters["policy.weight" if "policy.weight" in parameters else "advantage.weight"] *= 100.0
    if config.environment.is_corrected:  # Its head starts at 0.
        parameters["policy.weight"] += np.random.default_rng(0).normal(0.0, 0.1, parameters["policy.weight"].shape)
    for name, value in (("weight", 0.5), ("squares", 0.5), ("total", 0.1)):
        if f"inputs.normalizer.{name}" in parameters:
            parameters[f"inputs.normalizer.{name}"][:] = value
    return parameters
