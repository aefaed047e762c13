"""The device, its memory, and transfers to and from it."""
