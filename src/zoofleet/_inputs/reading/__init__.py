"""Limits the memory and turns of everything that reads tenants' files."""
