"""The version of zpala."""

__version__ = "0.1.0"
