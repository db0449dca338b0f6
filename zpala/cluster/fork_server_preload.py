"""Lets the fork server import PyTorch for the nodes of ``zpala launch``.

This module doesn't import PyTorch, so the fork server can start early, and import PyTorch in parallel with the
launcher.
"""

from zpala.system.child_process import StartMethod, start_fork_server


def preload_nodes() -> StartMethod:
    """Starts the fork server for all local nodes, and returns the multiprocessing start method to use for them."""
    return start_fork_server("zpala.node.node", "zpala.cli.commands", "torch.utils.tensorboard")
