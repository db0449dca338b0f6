"""Neural networks: from observations to distributions over actions, values and action values."""
