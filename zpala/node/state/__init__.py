"""The training state, and the sources from which a node loads it."""
