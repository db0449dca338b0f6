"""Trains a study: one run for each variant, environment and seed. Start reading in ``launch.py``."""
