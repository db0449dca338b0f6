"""The nodes of ``zpala launch --ray``.

A Ray actor takes the place of ssh: it reserves a node's CPUs and GPUs, and relays the launcher's calls to the helper
on its machine. So ``zpala.cluster.remote`` ships the run, starts the node and fetches its files. Nodes gossip directly,
not through Ray.
"""
