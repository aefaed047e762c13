"""The kernels' threads serve concurrent callers, and a forked process starts its own."""

import os
import subprocess
import sys

import pytest

from zoofleet.models.ops import _library

SCRIPT = """
import os, sys
from concurrent.futures import ThreadPoolExecutor
import numpy as np
from zoofleet.worker.runtime.onnx.kernels.binding import bound_copy
from zoofleet.worker.runtime.onnx.kernels.library import Library

library = Library(sys.argv[1])

def copy(threads):
    source, output = np.zeros((2, 2, 64, 64, 16), np.float32)
    run = library.joined([bound_copy(library, source, output)])
    for value in range(100):
        source[:] = value
        run(threads)
        assert (output == value).all()

with ThreadPoolExecutor(4) as pool:
    list(pool.map(copy, [2, 3, 16, 64]))
if not os.fork():
    copy(4)
    os._exit(len(os.listdir("/proc/self/task")))
print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.slow
def test_threads_are_shared_reused_and_replaced_after_a_fork():
    command = [sys.executable, "-W", "ignore", "-c", SCRIPT, _library.cpu._name]
    assert int(subprocess.check_output(command, env=os.environ | {"OPENBLAS_NUM_THREADS": "1"})) == 4
