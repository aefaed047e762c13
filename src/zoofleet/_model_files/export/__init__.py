"""Exports models of transformers and timm to ONNX, with the libraries that the user has installed."""

from zoofleet._model_files.export.folder import export_model

__all__ = ["export_model"]
