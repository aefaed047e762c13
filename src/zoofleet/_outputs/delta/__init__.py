"""Delta Lake tables: reads their logs and encodes their data files."""
