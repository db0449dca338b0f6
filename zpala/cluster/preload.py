"""Lets the fork server import PyTorch for the nodes of ``zpala launch``. This module doesn't import it, so both imports overlap."""

from __future__ import annotations

from zpala.system.child_process import StartMethod, start_fork_server


def preload_nodes() -> StartMethod:
    """Starts the fork server, which imports PyTorch once for all nodes. Returns the start method for their processes."""
    return start_fork_server("zpala.node.node", "zpala.cli.commands", "torch.utils.tensorboard")
