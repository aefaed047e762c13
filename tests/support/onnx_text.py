"""ONNX files with any interface, written in ONNX's text format."""

import numpy as np
import onnx
from onnx import helper, numpy_helper

LINEAR = "m = GlobalAveragePool(x) f = Flatten(m) z = MatMul(f, w)"
ONE_LOGIT = [[8], [0], [-8]]
KERNEL = np.reshape(ONE_LOGIT, (1, 3, 1, 1))


def graph(outputs, body, inputs="float[1, 3, 64, 64] x", metadata=None, opset=17, **constants):
    outputs = outputs if "[" in outputs else ", ".join(f"float[] {name}" for name in outputs.split())
    model = onnx.parser.parse_model(
        f'<ir_version: 8, opset_import: ["": {opset}]> g ({inputs}) => ({outputs}) {{{body}}}'
    )
    for name, values in constants.items():
        model.graph.initializer.append(numpy_helper.from_array(np.asarray(values, np.float32), name))
    helper.set_model_props(model, metadata or {})
    return model.SerializeToString()


def fixed(metadata=None, last="Identity", **outputs):
    """A graph that gives the same outputs for every image."""
    body = "m = ReduceMean<keepdims = 0>(x) none = Mul(m, zero)"
    body += "".join(f" {name}_sum = Add({name}_value, none) {name} = {last}({name}_sum)" for name in outputs)
    values = {f"{name}_value": each for name, each in outputs.items()}
    return graph(" ".join(outputs), body, metadata=metadata, zero=0, **values)


def rows(shape, *first, fill=0.01):
    values = np.full((1, *shape), float(fill))
    values[0, : len(first)] = first
    return values
