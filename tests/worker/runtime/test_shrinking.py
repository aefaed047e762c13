"""Large pictures are resized from their bytes, with the result of the detector's own resizing."""

import pytest
import torch
from torch.nn import functional

from zoofleet.worker.runtime.shrinking import shrink


@pytest.mark.parametrize(
    ("size", "resized"),
    [((1080, 1920), (320, 320)), ((1001, 777), (300, 300)), ((100, 6000), (320, 320)), ((1, 9), (1, 2))],
)
@pytest.mark.parametrize("is_planar", [False, True])
def test_shrinking_equals_interpolation(size, resized, is_planar):
    noise = torch.randint(256, (*size, 3), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    picture = noise.permute(2, 0, 1).contiguous() if is_planar else noise.permute(2, 0, 1)
    expected = functional.interpolate(picture[None] / 255, resized, mode="bilinear", align_corners=False)[0]
    # torch's pixel positions are float32, and differ in the last bit where it has no fused multiply-add.
    torch.testing.assert_close(shrink(picture, resized), expected, rtol=0, atol=max(size) * 2**-23)
