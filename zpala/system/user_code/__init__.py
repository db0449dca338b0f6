"""Names the user's own functions and classes, loads them by name, and finds their source files."""
