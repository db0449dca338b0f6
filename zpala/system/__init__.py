"""The operating system: threads, child processes, signals, limits, output and the user's code."""
