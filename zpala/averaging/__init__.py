"""Averages any PyTorch model with peers. Nodes and ``zpala.Gossip`` both use it."""
