"""Lets the fork server import PyTorch for the nodes of ``zpala launch``.

This module doesn't import PyTorch itself, so the launcher and the fork server can import it at the
same time.
"""

from __future__ import annotations

from zpala.system.child_process import StartMethod, start_fork_server


def preload_nodes() -> StartMethod:
    """Starts the fork server for all local nodes, and returns the start method for them."""
    return start_fork_server("zpala.node.node", "zpala.cli.commands", "torch.utils.tensorboard")
