"""Translates between Gymnasium's spaces and the arrays of a rollout."""
