"""The optical flow between two images of H x W pixels."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Final

import numpy as np
from PIL import Image

from zoofleet._media import flows
from zoofleet._media.drawing import render
from zoofleet._values.outcomes.base import (
    Float32,
    Legend,
    OutcomeKind,
    Viewable,
    sampled,
)
from zoofleet.errors import DataLossError, InvalidMediaError
from zoofleet.v1 import vision_pb2


@dataclass(frozen=True, slots=True, eq=False)
class Flow(Viewable):
    """The displacement of each pixel from the first image to the second.

    Attributes:
        flow: float32 (2, H, W), the horizontal, then the vertical displacement in pixels.
    """

    field: ClassVar = "flow"

    flow: Float32

    def to_proto(
        self, encoding: vision_pb2.FlowEncoding.ValueType = vision_pb2.FLOW_ENCODING_FLOAT16
    ) -> vision_pb2.Flow:
        """Return the message of the same name, in the given encoding. Values that it cannot hold are clipped."""
        _, height, width = self.flow.shape
        return vision_pb2.Flow(width=width, height=height, encoding=encoding, data=_FLOW_ENCODERS[encoding](self.flow))

    @classmethod
    def from_proto(cls, proto: vision_pb2.Flow) -> Flow:
        """Make one from the message of the same name.

        Raises:
            DataLossError: the data are not a flow of the stated size and encoding.
        """
        try:
            if proto.encoding == vision_pb2.FLOW_ENCODING_FLO:
                flow = flows.decode_flo(proto.data)
            elif proto.encoding == vision_pb2.FLOW_ENCODING_KITTI_PNG:
                flow = flows.decode_kitti_png(proto.data, proto.width, proto.height)
            elif proto.encoding == vision_pb2.FLOW_ENCODING_FLOAT16:
                flow = flows.decode_float16(proto.data, proto.width, proto.height)
            else:
                raise DataLossError(f"a flow in the encoding {proto.encoding}, which this version does not know")
        except InvalidMediaError as error:
            raise DataLossError(str(error)) from None
        if flow.shape != (2, proto.height, proto.width):
            raise DataLossError(f"a flow of shape {flow.shape} is not {proto.width} x {proto.height} pixels")
        return cls(flow)

    def _table(self) -> dict[str, Any]:
        y, x = np.indices(self.flow.shape[1:], np.int32).reshape(2, -1)
        dx, dy = self.flow.reshape(2, -1)
        return {"x": x, "y": y, "dx": dx, "dy": dy}

    def _draw(self, image: Image.Image, legend: Legend | None) -> Image.Image:
        if legend is None:
            return render.flow_to_image(self.flow)
        flow = sampled(self.flow, image.size)
        legend.max_norm = max(legend.max_norm, float(np.percentile(np.hypot(*flow), 99)))
        return render.flow_to_image(flow, legend.max_norm)


_FLOW_ENCODERS: Final = {
    vision_pb2.FLOW_ENCODING_FLOAT16: flows.encode_float16,
    vision_pb2.FLOW_ENCODING_FLO: flows.encode_flo,
    vision_pb2.FLOW_ENCODING_KITTI_PNG: flows.encode_kitti_png,
}


def _record(outcome: Flow) -> dict[str, Any]:
    speed = np.hypot(*outcome.flow)
    return {
        "task": "estimate_flow",
        "image_size": outcome.flow.shape[1:],
        "mean_speed": round(float(speed.mean()), 4),
    }


KIND: Final = OutcomeKind(
    Flow,
    ("estimate_flow",),
    ("image_size", "mean_speed", "flow"),
    _record,
    lambda _: "optical flow",
    encode=lambda outcome, task: outcome.to_proto(task.estimate_flow.flow_encoding),
    attachment=lambda outcome: flows.encode_flo(outcome.flow),
)
