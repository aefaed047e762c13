"""Decoding, tiling and drawing input images."""
