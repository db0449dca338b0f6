"""Creates environments by name (``make_environments``), and steps them for the actors."""

from zpala.rl.environments.make import environment_spec, make_environments

__all__ = ["environment_spec", "make_environments"]
