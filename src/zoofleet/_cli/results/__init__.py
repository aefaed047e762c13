"""Writes the results of commands to local files."""
