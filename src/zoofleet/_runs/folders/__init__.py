"""Writes results to a local folder, with their images, annotated videos and copies."""
