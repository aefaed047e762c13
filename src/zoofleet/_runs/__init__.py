"""Runs models from inputs to an output: the engine of `zoofleet.submit` and of the command of that name."""
