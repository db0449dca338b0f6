"""Reinforcement learning on tensors, without threads and network connections."""
