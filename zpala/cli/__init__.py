"""The command ``zpala``: its subcommands, their options and help, and how they report errors."""
