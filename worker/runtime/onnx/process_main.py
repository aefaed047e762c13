"""The child process that runs one ONNX model. It imports no torch.

The worker gives it a channel for each batch that may run at once: a socket for JSON messages, and shared memory that
holds first the batch and then its outputs, all in float32.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
import os
import re
import signal
import socket
import sys
import threading
import time
from typing import Any, Final

import numpy as np

__all__ = ["AREA_BYTES", "MESSAGE_BYTES"]

AREA_BYTES: Final = 1024**3
"""The size of a channel's shared memory. Only the pages that were written take memory."""

MESSAGE_BYTES: Final = 64 * 1024
_CUDA: Final = "CUDAExecutionProvider"

_CPU: Final = "CPUExecutionProvider"
_LOG_FATAL_ONLY: Final = 4
_OUT_OF_MEMORY: Final = re.compile(
    "bad_alloc|failed to allocate|out of memory|is smaller than requested", re.IGNORECASE
)


def _open(onnxruntime: Any, settings: dict[str, Any]) -> tuple[Any, str]:
    """Return the model's session, and why it is not on the GPU that was asked for."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = settings["threads"]
    options.log_severity_level = _LOG_FATAL_ONLY  # errors are raised as well
    options.enable_mem_pattern = False  # it would keep a block for each shape of input
    options.add_session_config_entry("session.force_spinning_stop", "1")  # the decoders need the cores between runs
    size = os.fstat(settings["file"]).st_size
    graph = os.pread(settings["file"], size - settings["offset"], settings["offset"])

    def session_on(*providers: Any) -> Any:
        session = onnxruntime.InferenceSession(graph, options, providers=providers, enable_fallback=False)
        vars(session)["_model_bytes"] = None  # a copy of the file, which only the fallback reads
        return session

    if (gpu := settings["gpu"]) is None:
        return session_on(_CPU), ""
    if _CUDA not in onnxruntime.get_available_providers():
        return session_on(_CPU), "this ONNX Runtime has no CUDA provider; install onnxruntime-gpu in its place"
    cuda = {"device_id": gpu, "gpu_mem_limit": settings["gpu_bytes"], "arena_extend_strategy": "kSameAsRequested"}
    cuda |= {"use_tf32": 0, "cudnn_conv_algo_search": "HEURISTIC"}  # true float32, and no search for each new shape
    try:
        onnxruntime.preload_dlls()  # finds the libraries that were installed with torch
        session = session_on((_CUDA, cuda), _CPU)
    except Exception as error:  # noqa: BLE001 - its errors have no common class
        return session_on(_CPU), f"the CUDA provider failed: {error}"[:500]
    return session, "" if _CUDA in session.get_providers() else "the CUDA provider cannot load CUDA or cuDNN"


def _run(session: Any, area: mmap.mmap, request: dict[str, Any]) -> dict[str, Any]:
    (described,) = session.get_inputs()
    images = np.frombuffer(area, np.float32, math.prod(request["shape"])).reshape(request["shape"])
    images = images[:, :1] if described.shape[1:2] == [1] else images
    images = np.ascontiguousarray(images, np.float16 if described.type == "tensor(float16)" else np.float32)
    began = time.thread_time()
    outputs = session.run(request["outputs"], {described.name: images})
    if not all(isinstance(output, np.ndarray) for output in outputs):
        raise TypeError("an output is not a tensor")
    if 4 * sum(output.size for output in outputs) > AREA_BYTES:
        raise MemoryError
    start = 0
    for output in outputs:
        np.frombuffer(area, np.float32, output.size, 4 * start)[:] = output.ravel()
        start += output.size
    return {"shapes": [output.shape for output in outputs], "cpu_seconds": time.thread_time() - began}


def _failure(error: Exception) -> dict[str, Any]:
    is_memory = isinstance(error, MemoryError) or bool(_OUT_OF_MEMORY.search(str(error)))
    return {"error": str(error)[:1000], "is_memory": is_memory}


def _serve(session: Any, channel: socket.socket, area: mmap.mmap) -> None:
    with contextlib.suppress(OSError):
        while request := channel.recv(MESSAGE_BYTES):
            try:
                answer = _run(session, area, json.loads(request))
            except Exception as error:  # noqa: BLE001 - the worker reports it
                answer = _failure(error)
            channel.send(json.dumps(answer).encode())


def _main() -> None:
    settings = json.loads(sys.argv[1])
    signal.alarm(math.ceil(settings["timeout"]) + 1)  # its default action kills this process, also without a worker
    channels = [(socket.socket(fileno=end), mmap.mmap(area, AREA_BYTES)) for end, area in settings["channels"]]
    import onnxruntime  # not at the top, since the worker imports this module with telemetry still on

    runtime = {"version": onnxruntime.__version__, "has_cuda": _CUDA in onnxruntime.get_available_providers()}
    try:
        session, fallback = _open(onnxruntime, settings)
    except Exception as error:  # noqa: BLE001 - the worker reports it
        channels[0][0].send(json.dumps(runtime | _failure(error)).encode())
        return
    signal.alarm(0)
    for channel in channels:
        threading.Thread(target=_serve, args=(session, *channel), daemon=True).start()
    channels[0][0].send(json.dumps(runtime | {"fallback": fallback}).encode())
    os.read(0, 1)  # returns when the worker has died
    os._exit(0)  # a run may never end


if __name__ == "__main__":
    _main()
