"""The runner of each task kind."""
