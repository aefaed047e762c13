"""Reads manifests and adds their items to running jobs."""
