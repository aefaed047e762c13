"""Reads users' model files: checkpoints, ONNX graphs, configurations and class names."""
