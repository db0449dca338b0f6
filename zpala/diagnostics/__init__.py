"""Checks an environment or a machine before a run: ``zpala env``, ``zpala bench`` and ``zpala status`` without peers."""
