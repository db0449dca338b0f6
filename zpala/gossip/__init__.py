"""The gossip protocol as pure state machines, which take messages and return actions.

This package contains no sockets, threads, clocks or PyTorch.
"""
