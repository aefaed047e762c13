import zlib

import numpy as np
import pytest

from zoofleet.worker.runtime.onnx.opencv_resize import resize_like_opencv


@pytest.mark.parametrize(
    ("size", "checksum"), [((3, 4), 4247060703), ((7, 9), 1879149548), ((100, 31), 3442827894), ((1, 20), 2639867163)]
)
def test_the_bytes_are_those_of_opencv(size, checksum):
    """The checksums are of `cv2.resize(pixels, size[::-1])` in OpenCV 5.1."""
    pixels = (np.arange(7 * 9 * 3) ** 2 % 251).astype(np.uint8).reshape(7, 9, 3)
    assert zlib.crc32(resize_like_opencv(pixels, size).tobytes()) == checksum
