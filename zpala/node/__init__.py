"""One actor-learner: its actors, its training loop, and everything that happens between two updates."""
