"""Prepares an ONNX model for upload: finds its files, and reads what their exporter says about it."""

from zoofleet._model_files.onnx_models.describe import fetch_onnx, has_onnx, identify_onnx, onnx_name
from zoofleet._model_files.onnx_models.description import Description

__all__ = ["Description", "fetch_onnx", "has_onnx", "identify_onnx", "onnx_name"]
