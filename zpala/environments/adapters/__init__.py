"""Creates each kind of simulator, and gives all one interface: single, vector, Atari and many agents."""
