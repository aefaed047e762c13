"""Exports torchvision's model for the ONNX Runtime script: `onnx_export WEIGHTS`, to a file beside the weights."""

import sys
from pathlib import Path

import torch
from benchmarks.headline.peers.torch_model import Model

if __name__ == "__main__":
    weights = Path(sys.argv[1])
    model = Model(weights)
    partial = weights.with_suffix(".partial")
    torch.onnx.export(
        model.module.to(memory_format=torch.contiguous_format),
        ([torch.rand(3, 375, 500)] if model.detects else torch.rand(1, 3, 224, 224),),
        partial,
        input_names=["input"],
        dynamic_axes={"input": {1: "height", 2: "width"}} if model.detects else None,
        dynamo=False,  # torchvision's detectors support only the tracing exporter
    )
    partial.replace(weights.with_suffix(".onnx"))
