"""One actor-learner: its actors, its training loop, and the work between two updates."""
