"""Measurements and comparisons, run by hand: ``python -m examples.benchmarks.NAME --help``."""
