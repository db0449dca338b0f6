"""Adapters that give single, vector, Atari and multi-agent environments one interface."""
