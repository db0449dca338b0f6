"""The parts that algorithms share: their base classes, returns, optimisers, exploration and the replay buffer."""
