"""The operating system: threads, child processes, signals, limits, output, and importing the user's code."""
