"""Finds and imports the user's own functions and classes."""
