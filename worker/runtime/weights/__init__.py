"""Converting and checking uploaded checkpoints."""
