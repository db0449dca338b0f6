"""The nodes of ``zpala launch --peers``: checks their machines, ships the run, fetches the results.

The launcher has one ``connection`` for each line of hosts.txt. At its other end runs the
``helper``, which starts the node. A training node doesn't need the connection.
"""
