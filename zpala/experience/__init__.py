"""The experience log: every transition, on disk and replicated to all nodes. README.md shows the data flow."""
