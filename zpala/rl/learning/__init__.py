"""The parts that algorithms share: base classes, returns, optimisers and the replay buffer."""
