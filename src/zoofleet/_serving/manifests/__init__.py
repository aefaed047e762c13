"""Reads lists and dataset shards, on schedulers and on workers."""
