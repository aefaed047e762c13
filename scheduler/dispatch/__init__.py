"""Leases chunks to workers, sends their items and commits their results."""
