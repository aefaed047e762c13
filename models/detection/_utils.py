"""Inspects a backbone, for code that builds or replaces a detector's heads."""

from __future__ import annotations

import torch
from torch import nn

__all__ = ["retrieve_out_channels"]


def retrieve_out_channels(model: nn.Module, size: tuple[int, int]) -> list[int]:
    """Return the number of channels of each feature map of a backbone, by running it on an all-zero image.

    Args:
        model: the backbone, which maps (1, 3, height, width) to one feature map or a dict of them. Its training mode is
            restored afterward.
        size: height and width of the image in pixels.
    """
    training = model.training
    model.eval()
    with torch.no_grad():
        device = next(model.parameters()).device
        maps = model(torch.zeros(1, 3, *size, device=device))
    model.train(training)
    return [x.shape[1] for x in (maps.values() if isinstance(maps, dict) else [maps])]
