"""The video and the ONNX model that the contestants get. Both are cached."""

from __future__ import annotations

import warnings
from pathlib import Path

import av

MODEL = "ssdlite320_mobilenet_v3_large@SHAPES_V1"
RATE = 25
GROUP = 50
"""Frames from one key frame to the next."""

_X265 = {"preset": "superfast", "x265-params": "log-level=none"}
CODECS = {
    "h264": ("libx264", "yuv420p", {}),
    "hevc": ("libx265", "yuv420p", _X265),
    "hlg": ("libx265", "yuv420p10le", _X265 | {"color_trc": "arib-std-b67", "color_primaries": "bt2020"}),
}
"""The encoder, pixel format and options of each kind of file. Phones record HDR as `hlg`."""


def video(groups: int, cache: Path, codec: str = "h264") -> Path:
    """Return a 1080p file that repeats one group of frames with moving shapes."""
    path, group = cache / f"{codec}-{groups}.mp4", cache / f"{codec}.mp4"
    if not group.exists():
        _encode(partial := cache / "partial.mp4", *CODECS[codec])
        partial.replace(group)
    if not path.exists():
        with av.open(partial := cache / "partial.mp4", "w") as writer:
            for copy in range(groups):
                with av.open(group) as reader:
                    source = reader.streams.video[0]
                    stream = writer.streams.video[0] if copy else writer.add_stream_from_template(source)
                    shift = round(copy * GROUP / RATE / source.time_base)
                    for packet in reader.demux(source):
                        if packet.size:
                            packet.pts, packet.dts, packet.stream = packet.pts + shift, packet.dts + shift, stream
                            writer.mux(packet)
        partial.replace(path)
    return path


def _encode(path: Path, encoder: str, pixel_format: str, options: dict[str, str]) -> None:
    from demo import world

    # At the size of its training images, the detector is sure enough for different scalers to agree.
    scene = world.scene(5, count=(4, 4), speed=1.0, frames=GROUP)
    with av.open(path, "w") as writer:
        stream = writer.add_stream(encoder, rate=RATE, options={"g": str(GROUP), "b": "5M", **options})
        stream.width, stream.height, stream.pix_fmt = 1920, 1080, pixel_format
        for index in range(GROUP):
            frame = av.VideoFrame.from_ndarray(scene.frame(index).image, format="rgb24")
            writer.mux(stream.encode(frame.reformat(1920, 1080, pixel_format, interpolation="BICUBIC")))
        writer.mux(stream.encode(None))


def onnx_model(cache: Path) -> Path:
    """Return the detector as a graph from pixels (1, 3, 320, 320) to boxes (A, 4) and scores (A, classes)."""
    path = cache / "detector.onnx"
    if path.exists():
        return path
    import torch

    from zoofleet.models import get_model

    builder, _, weights = MODEL.partition("@")
    detector = get_model(builder, weights=weights).eval()
    example = torch.zeros(1, 3, 320, 320)
    with torch.no_grad():
        batch, _ = detector.transform(list(example))
        anchors = detector.anchor_generator(batch, list(detector.backbone(example).values()))[0].clone()

    class Graph(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.backbone, self.head = detector.backbone, detector.head

        def forward(self, pixels: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            logits, codes = self.head(list(self.backbone(pixels / 127.5 - 1).values()))
            return detector.box_coder.decode(codes[0], anchors), logits[0].softmax(-1)

    with warnings.catch_warnings(action="ignore"):
        partial = path.with_suffix(".partial")
        torch.onnx.export(Graph().eval(), (example,), partial, input_names=["pixels"], dynamo=False)
    partial.replace(path)
    return path
