"""Loading models, and keeping them in memory and on disk."""
