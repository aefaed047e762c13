"""Admits the reads of one scheduler."""
