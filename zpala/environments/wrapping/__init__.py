"""Applies the user's wrappers, sets their attributes, and saves and restores their state."""
