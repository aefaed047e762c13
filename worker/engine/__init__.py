"""The item pipeline: preprocessing, batching, fair queueing and postprocessing."""
