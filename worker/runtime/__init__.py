"""Devices, model loading, the model cache and the runner of each task kind."""
