"""The settings of a run: their sections, their sources, and the presets."""
