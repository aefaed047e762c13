"""On PYTHONPATH, makes ResNet take no time in the worker of `zoofleet up`. Everything else runs unchanged."""

import sys

if {"zoofleet", "worker"} <= set(sys.orig_argv[:6]):
    from torch import nn

    from zoofleet.models import ResNet

    ResNet.forward = lambda model, batch: model.fc(batch.new_zeros(len(batch), model.fc.in_features))
    nn.Linear.forward = lambda layer, features: features.new_zeros(len(features), layer.out_features)
