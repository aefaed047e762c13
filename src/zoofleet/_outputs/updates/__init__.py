"""Second runs: which stored results are current, and how new results replace them."""
