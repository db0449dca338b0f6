"""Checks an environment or a machine before a run.

The commands are ``zpala env``, ``zpala bench``, and ``zpala status`` without an argument.
"""
