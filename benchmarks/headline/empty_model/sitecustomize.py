"""On PYTHONPATH, makes ResNet take no time in the worker of `zoofleet up`. Everything else runs unchanged."""

import sys

if sys.orig_argv[1:4] == ["-m", "zoofleet", "worker"]:
    from zoofleet.models import ResNet

    ResNet.forward = lambda _, batch: batch.new_zeros(len(batch), 1000)
