"""Creates the user's simulators, and steps them in threads and worker processes."""
