"""Creates the user's environment instances, and steps them in threads and worker processes."""
