"""Reads the items of jobs from lists, tables and dataset shards, on schedulers and on workers."""
