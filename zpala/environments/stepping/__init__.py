"""Steps environment instances in threads and worker processes, and replaces those that fail."""
