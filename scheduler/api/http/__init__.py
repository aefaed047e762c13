"""The HTTP API: one route that runs a model on one item. It is imported only where it is served."""
