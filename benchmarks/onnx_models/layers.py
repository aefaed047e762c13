"""Times each of Zoofleet's kernels against ONNX Runtime and OpenVINO, on the layers of ONNX files.

A layer is a kernel with all the nodes that are fused into it. Both engines run it alone, on one thread and on the
tensors that a random image gives. Each figure is the shortest of several interleaved runs.

"ONNX Runtime" is the time of its operators in its own profile, without the conversions to and from its memory layout.
"Handed over" is a whole call with those conversions, which is the least that leaving the layer to ONNX Runtime costs.
The exit code is 1 if that would be faster for any layer. "OpenVINO" is from its profile too, in float32.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
from benchmarks.harness.machine import Machine
from onnx import helper

from zoofleet._onnx_runtime import import_onnxruntime
from zoofleet.models.ops import _library
from zoofleet.worker.runtime.device.openvino_cpu import import_openvino
from zoofleet.worker.runtime.onnx.interface import adapt_inputs
from zoofleet.worker.runtime.onnx.kernels.library import Library, UnsupportedError, aligned_floats
from zoofleet.worker.runtime.onnx.kernels.operators import RESERVED, Operator
from zoofleet.worker.runtime.onnx.kernels.partition import PartitionedGraph
from zoofleet.worker.runtime.onnx.kernels.session import _rewritten
from zoofleet.worker.runtime.onnx.kernels.stage import Stage, Workspace
from zoofleet.worker.runtime.onnx.sessions import CpuSession, open_session

MARGIN = 1.1
"""A kernel counts as slower above this multiple of ONNX Runtime's time. Smaller differences are noise."""


class Timing(NamedTuple):
    """A layer's description, and its times in microseconds."""

    layer: str
    kernel: float
    runtime: float
    handed_over: float
    openvino: float


def shortest(calls: Sequence[Callable[[], object]], rounds: int) -> list[float]:
    """Return the shortest CPU time of each call in microseconds."""
    times: list[list[float]] = [[] for _ in calls]
    for _ in range(rounds):
        for call, taken in zip(calls, times, strict=True):
            for _ in range(2):  # the first run refills the caches
                start = time.thread_time()
                call()
                taken.append(1e6 * (time.thread_time() - start))
    return [min(taken) for taken in times]


def layers_of(stage: Stage) -> Iterator[list[Operator]]:
    """Yield the operators that compute each of the file's tensors from others."""
    made = {operator.output: operator for operator in stage._operators}

    def with_helpers(operator: Operator) -> list[Operator]:
        helpers = [made[name] for name in operator.inputs if name.startswith(RESERVED)]
        return [*(each for first in helpers for each in with_helpers(first)), operator]

    return (with_helpers(operator) for name, operator in made.items() if not name.startswith(RESERVED))


def part_of(model: onnx.ModelProto, inputs: Mapping[str, np.ndarray], outputs: Sequence[str]) -> onnx.ModelProto:
    """Return the model that computes some tensors from others."""
    needed, nodes = set(outputs), []
    for node in reversed(model.graph.node):
        if any(name in needed and name not in inputs for name in node.output):
            needed.update(node.input)
            nodes.append(node)
    declared = [helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, x.shape) for name, x in inputs.items()]
    constants = [tensor for tensor in model.graph.initializer if tensor.name in needed]
    results = [onnx.ValueInfoProto(name=name) for name in outputs]
    graph = helper.make_graph(nodes[::-1], "layer", declared, results, constants)
    return helper.make_model(graph, opset_imports=model.opset_import, ir_version=max(model.ir_version, 4))


def openvino_profiler(file: bytes, feed: Mapping[str, np.ndarray]) -> Callable[[], float]:
    """Return a function that runs a model, and returns the microseconds of its operators without layout conversions."""
    settings = {"INFERENCE_PRECISION_HINT": "f32", "INFERENCE_NUM_THREADS": 1, "ENABLE_CPU_PINNING": False}
    core = import_openvino().Core()
    request = core.compile_model(core.read_model(file), "CPU", settings | {"PERF_COUNT": True}).create_infer_request()
    totals = [0.0]

    def run() -> float:
        request.infer(dict(feed))
        mean = sum(each.real_time.total_seconds() for each in request.profiling_info if each.node_type != "Reorder")
        totals.append(1e6 * mean * len(totals))  # the profile has the mean of all runs
        return totals[-1] - totals[-2]

    return run


def time_layer(part: onnx.ModelProto, feed: Mapping[str, np.ndarray], run: Callable[[], object], rounds: int) -> Timing:
    """Time a layer's model in ONNX Runtime, and `run`, which calls its kernels."""
    runtime, file = import_onnxruntime(), part.SerializeToString()
    with tempfile.TemporaryDirectory() as folder:
        options = runtime.SessionOptions()
        options.intra_op_num_threads, options.enable_profiling, options.profile_file_prefix = 1, True, f"{folder}/"
        plain, profiled = open_session(file, 1), runtime.InferenceSession(file, options, ["CPUExecutionProvider"])
        profiler, openvino = openvino_profiler(file, feed), []
        calls = [run, lambda: plain.run(None, feed), lambda: profiled.run(None, feed)]
        ours, whole, *_ = shortest([*calls, lambda: openvino.append(profiler())], rounds)
        events = json.loads(Path(profiled.end_profiling()).read_text())
    durations = defaultdict(list)
    for event in events:
        if event["name"].endswith("_kernel_time") and not event["args"]["op_name"].startswith("Reorder"):
            durations[event["name"]].append(event["dur"])
    filters = {tensor.name: "x".join(map(str, tensor.dims)) for tensor in part.graph.initializer}
    nodes = [
        node.op_type + (f" {filters[node.input[1]]}" if "Conv" in node.op_type else "") for node in part.graph.node
    ]
    shape = "x".join(map(str, plain.run(None, feed)[0].shape[1:]))
    return Timing(f"{', '.join(nodes)} to {shape}", ours, sum(map(min, durations.values())), whole, min(openvino))


def time_stage(model: onnx.ModelProto, stage: Stage, values: Mapping[str, np.ndarray], rounds: int) -> Iterator[Timing]:
    """Time the layers of a stage, in the buffers that it gives them. `values` has its tensors, (N, C, H, W)."""
    sizes = tuple(values[name].shape[2:] for name in stage.inputs)
    arrays = stage._program(Workspace(), sizes, len(values[stage.inputs[0]])).arrays
    for operators in layers_of(stage):
        feed = {name: values[name] for each in operators for name in each.inputs if not name.startswith(RESERVED)}
        own = dict(arrays)
        for name, value in feed.items():
            if len(operators) > 1:  # a later operator may overwrite the input of an earlier one
                own[name] = aligned_floats(value.size).reshape(arrays[name].shape)
            own[name][...] = value.transpose(0, 2, 3, 1)
        if calls := list(stage._joined(operators, own, {})):
            part = part_of(model, feed, [operators[-1].output])
            yield time_layer(part, feed, lambda calls=calls: [call(1) for call in calls], rounds)


def report(path: Path, arguments: argparse.Namespace) -> list[Timing]:
    """Print the times of a file's whole network and of its slower layers, and return those of all layers."""
    original = onnx.load(path)
    defaults = 1, 3, arguments.side, arguments.side
    shape = [size or default for size, default in zip(adapt_inputs(original)["shape"], defaults, strict=True)]
    pixels = np.random.default_rng(0).random([shape[axis] for axis in (0, 2, 3, 1)], np.float32).transpose(0, 3, 1, 2)
    model, reference = _rewritten(file := original.SerializeToString()), CpuSession(file, 1)
    graph = PartitionedGraph(model, Library(_library.cpu._name), 1)
    planes = np.ascontiguousarray(pixels, reference.dtype)
    ours, theirs = shortest([lambda: graph.run(pixels), lambda: reference.run(planes, None)], arguments.rounds)

    stages, values = [each for each in graph._stages if isinstance(each, Stage)], {graph._input.name: pixels.copy()}
    read = {name for stage in stages for operator in stage._operators for name in operator.inputs}
    names = [name for name in read - values.keys() if not name.startswith(RESERVED)]
    if names:
        tensors = open_session(part_of(model, values, names).SerializeToString(), 1).run(names, values)
        values |= zip(names, tensors, strict=True)
    timings = [each for stage in stages for each in time_stage(model, stage, values, arguments.rounds)]
    slower = [each for each in timings if each.kernel > MARGIN * each.runtime]
    print(
        f"\n{path.name}: {ours / 1e3:.2f} ms in {len(graph._stages)} stages, against {theirs / 1e3:.2f} ms in ONNX "
        f"Runtime. The kernels take {sum(each.kernel for each in timings) / 1e3:.2f} ms. {len(slower)} of their "
        f"{len(timings)} layers are slower, by {sum(each.kernel - each.runtime for each in slower) / 1e3:.2f} ms."
    )
    behind = [each for each in timings if each.kernel > MARGIN * each.openvino]
    print(
        f"OpenVINO takes {sum(each.openvino for each in timings) / 1e3:.2f} ms for those layers. {len(behind)} kernels "
        f"are slower, by {sum(each.kernel - each.openvino for each in behind) / 1e3:.2f} ms."
    )
    if shown := [each for each in timings if arguments.all or each in slower or each in behind]:
        print("\n| Layer | Kernel, µs | ONNX Runtime, µs | Handed over, µs | OpenVINO, µs |\n|---|--:|--:|--:|--:|")
        for each in shown:
            print(f"| {each.layer} |", *(f"{value:.0f} |" for value in each[1:]))
    return timings


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench layers", description=__doc__)
    parser.add_argument("files", type=Path, nargs="+", metavar="FILE", help="ONNX file")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=5, metavar="N")
    parser.add_argument("--side", type=int, default=320, help="height and width for a file that takes any size")
    parser.add_argument("--all", action="store_true", help="list all layers, not only the slower ones")
    arguments = parser.parse_args()
    import_onnxruntime()
    print(Machine.here())
    timings = []
    for path in arguments.files:
        try:
            timings += report(path, arguments)
        except UnsupportedError as error:
            print(f"\n{path.name} runs in ONNX Runtime alone: {error}")
    if count := sum(each.kernel > MARGIN * each.handed_over for each in timings):
        raise SystemExit(f"\n{count} layers would be faster if they were handed over to ONNX Runtime")


if __name__ == "__main__":
    main()
