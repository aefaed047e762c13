"""Reads, lists and writes files by URI: local paths, web servers, buckets and cameras."""
