"""Results as records, the file formats that store them, and what makes a stored result current."""
