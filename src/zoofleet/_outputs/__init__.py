"""Results as records, and the files and tables that store them."""
