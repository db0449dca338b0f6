"""Applies the user's wrappers, and reaches their attributes and their state."""
