"""Exports models of transformers and timm to ONNX, with the libraries that the user has installed."""

from zoofleet._export.folder import export_model

__all__ = ["export_model"]
