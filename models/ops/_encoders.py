"""Native kernels that compress model outputs (masks, label maps and optical flow) without holding the GIL.

Shape notation: N = images, K = masks of all images, M x M = size of a mask, E = prototype masks of h x w cells, H x W =
image size in pixels.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Callable, Sequence
from itertools import chain, pairwise
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from zoofleet._media.buffers import new_bytes
from zoofleet._media.label_maps import EncodedMap
from zoofleet.errors import InvalidArgumentError
from zoofleet.models.ops import _library

_Array: TypeAlias = npt.NDArray[Any]

_MASK_BYTES: Final = 16 * 1024
"""The initial output buffer size per mask, in bytes. A batch that needs more is encoded again with a larger buffer."""


class Masks(NamedTuple):
    """A batch of K run-length encoded masks.

    Attributes:
        rles: (K,) bytes objects, each a mask in COCO's compressed run-length encoding (RLE).
        areas: int64 (K,), in pixels.
    """

    rles: npt.NDArray[np.object_]
    areas: npt.NDArray[np.int64]


def paste_batch(masks: _Array, boxes: _Array, sizes: _Array) -> Masks:
    """Resize each mask to its box, paste it into its image, and run-length encode the result.

    `masks` is (masks, side, side), `boxes` is (masks, 4), and `sizes` is (masks, 2): the height and width of each
    mask's image. The masks can therefore come from different images.
    """
    count, side = masks.shape[:2]
    arrays = _dense(masks, "f4", count, side, side), _dense(boxes, "f4", count, 4), _dense(sizes, "i8", count, 2)
    return _encode(_library.cpu.zoofleet_paste_batch_to_rle, (count, side), arrays, count)


def prototype_masks(
    prototypes: _Array, sizes: _Array, edges: _Array, images: _Array, coefficients: _Array, boxes: _Array
) -> Masks:
    """Build and run-length encode instance masks from prototypes, the basis masks that a model predicts per image.

    Each mask is a weighted sum of its image's prototypes, thresholded at 0 and cropped to its box. Below, N is the
    number of images, E the number of prototypes of h x w cells, and K the number of masks of all images.

    Args:
        prototypes: (N, E, h, w).
        sizes: (N, 2), each image's height and width.
        edges: (N, 4), the area x0, y0, x1, y1 that each image covers in the prototypes, in cells.
        images: (K,), the index of each mask's image.
        coefficients: (K, E).
        boxes: (K, 4), x0, y0, x1, y1 in pixels of the image.
    """
    count, (image_count, channels, height, width) = len(images), prototypes.shape
    params = _library.PrototypeParams(count, image_count, channels, height, width)
    arrays = (
        np.ascontiguousarray(prototypes, "f4"),
        _dense(sizes, "i8", image_count, 2),
        _dense(edges, "f8", image_count, 4),
        _dense(images, "i8", count),
        _dense(coefficients, "f4", count, channels),
        _dense(boxes, "f4", count, 4),
    )
    return _encode(_library.cpu.zoofleet_prototype_masks_to_rle, (ctypes.byref(params),), arrays, count)


def encode_label_maps(labels: Sequence[torch.Tensor]) -> list[EncodedMap]:
    """Losslessly compress segmentation label maps, each a uint8 CPU tensor (H, W), in one native call.

    The results decode to the same values as the results of `EncodedMap.of`, which encodes one map at a time.
    """
    if any(each.dtype is not torch.uint8 or not each.is_cpu for each in labels):
        raise InvalidArgumentError("a label map is not uint8 on the CPU")
    labels, count = [each.contiguous() for each in labels], len(labels)
    sizes = [(height, width) for height, width in (each.shape for each in labels)]
    maps, layout = array("Q", [each.data_ptr() for each in labels]), array("q", chain(*sizes))
    pixels, classes = _zeros(256 * count), _zeros(count)
    arguments = _address(maps), _address(layout), count, _address(pixels), _address(classes)
    capacity = sum(height * width // 2 + 256 for height, width in sizes)
    streams = _call(_library.cpu.zoofleet_compress_label_maps, arguments, count, capacity)
    return [
        EncodedMap.of_stream(height, width, streams[at], pixels[256 * at : 256 * at + classes[at]].tolist())
        for at, (height, width) in enumerate(sizes)
    ]


def encode_flow(flow: npt.NDArray[np.float32], header: bytes, *, as_halves: bool) -> tuple[bytes, float]:
    """Serialize a flow (2, H, W), and return the bytes and the flow's mean magnitude.

    The bytes are `header` followed by the values as (H, W, 2), in float32 or, with `as_halves`, finite float16.
    """
    _, height, width = flow.shape
    if flow.dtype != np.float32 or flow.strides[2] != flow.itemsize:
        flow = np.ascontiguousarray(flow, np.float32)
    file, values = new_bytes(header, flow.size * (2 if as_halves else 4))
    speeds = np.empty((height, width), np.float32)
    layout = height, width, flow.strides[0] // flow.itemsize, flow.strides[1] // flow.itemsize
    outputs = values.ctypes.data, speeds.ctypes.data
    _library.check(_library.cpu.zoofleet_encode_flow(flow.ctypes.data, *layout, as_halves, *outputs))
    # The second value is the mean flow magnitude. It equals `speeds.mean()`, but is faster to compute this way.
    return file, float(np.float32(float(np.add.reduce(speeds, None)) / speeds.size))


def _zeros(count: int) -> array[int]:
    return array("q", bytes(8 * count))


def _address(values: array[int]) -> int:
    return values.buffer_info()[0]


def _dense(values: _Array, dtype: str, *shape: int) -> _Array:
    if values.shape != shape:
        raise InvalidArgumentError(f"the model's masks have an array of shape {values.shape}; accepted: {shape}")
    return np.ascontiguousarray(values, dtype)


def _encode(kernel: Callable[..., int], first: Sequence[object], arrays: Sequence[_Array], count: int) -> Masks:
    areas = np.empty(count, np.int64)
    arguments = *first, *[each.ctypes.data for each in (*arrays, areas)], torch.get_num_threads()
    return Masks(np.array(_call(kernel, arguments, count, count * _MASK_BYTES), np.object_), areas)


def _call(kernel: Callable[..., int], arguments: Sequence[object], count: int, capacity: int) -> list[bytes]:
    """Call an encoding kernel, and split its output buffer into the `count` byte strings that it wrote.

    The buffer starts at `capacity` bytes. If the kernel reports that it needs more, it runs again with a larger one.
    """
    offsets = _zeros(count + 1)
    while True:
        buffer = np.empty(capacity, np.uint8)
        _library.check(kernel(*arguments, buffer.ctypes.data, capacity, _address(offsets)))
        if offsets[-1] <= capacity:
            data = buffer[: offsets[-1]].tobytes()
            return [data[start:end] for start, end in pairwise(offsets)]
        capacity = offsets[-1]
