"""Outcomes as tensors, for what the small models of the cluster's test do not give, and requests that ask too much."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import tritonclient.grpc as triton
from tritonclient.grpc import service_pb2

from zoofleet._serving.model_api.inference_tensors import model_of
from zoofleet._values.results import Detections, Outcome, Segmentation
from zoofleet._values.tasks import Precision
from zoofleet.errors import InvalidArgumentError, ItemTooLargeError
from zoofleet.inference import open_inference_pb2 as pb
from zoofleet.worker import WorkerConfig
from zoofleet.worker.api.inference_request import InferenceRequest
from zoofleet.worker.api.inference_response import response_to

CONFIG = WorkerConfig(schedulers=(), device="cpu", threads=1)


def parsed(model: str, **parameters: pb.InferParameter) -> InferenceRequest:
    request = pb.ModelInferRequest(model_name=model, parameters=parameters)
    request.inputs.add(name="media", datatype="BYTES", shape=[1]).contents.bytes_contents.append(b"x")
    return InferenceRequest.parse(request, model_of(request.model_name, request.model_version), CONFIG, bulk=False)


def answer(request: InferenceRequest, *outcomes: Outcome) -> triton.InferResult:
    precisions = [Precision.FAST] * len(outcomes)
    return triton.InferResult(service_pb2.ModelInferResponse.FromString(response_to(request, "", outcomes, precisions)))


def found(count: int, **more: Any) -> Detections:
    boxes = np.arange(4 * count, dtype=np.float32).reshape(count, 4)
    scores, labels = np.full(count, 0.5, np.float32), np.ones(count, np.int64)
    return Detections((4, 6), boxes, scores, labels, ("é",) * count, **more)


def test_masks_travel_as_asked_and_keypoints_with_them() -> None:
    rles = (b"8o0", b"0o0")  # nothing, and everything but the counts' rest
    result = answer(parsed("maskrcnn_resnet50_fpn"), found(2, rles=rles), found(0))
    assert result.as_numpy("masks").tolist() == [list(rles), [b"", b""]]
    assert result.as_numpy("categories")[0, 0].decode() == "é"
    assert result.get_response().parameters["precision"].string_param == "FAST"
    points = np.random.default_rng(0).random((2, 17, 3), dtype=np.float32)
    person = found(2, keypoints=points, keypoint_scores=points[..., 0], keypoint_names=("nose",) * 17)
    result = answer(parsed("keypointrcnn_resnet50_fpn"), found(0), person)
    np.testing.assert_array_equal(result.as_numpy("keypoints")[1], points)
    assert not result.as_numpy("keypoints")[0].any()
    assert answer(parsed("keypointrcnn_resnet50_fpn"), found(0)).as_numpy("keypoints").shape == (1, 0, 17, 3)


def test_a_batch_that_would_be_filled_up_without_end_is_refused() -> None:
    """A strip and a column of few pixels each take a square of them."""
    strips = [Segmentation(np.zeros(shape, np.uint8), ()) for shape in ((1, 10**5), (10**5, 1))]
    with pytest.raises(ItemTooLargeError, match="20000000000 bytes"):
        answer(parsed("fcn_resnet50"), *strips)


def test_parameters_are_named_in_the_error() -> None:
    with pytest.raises(InvalidArgumentError, match=r"COCO_RLE, PNG") as caught:
        parsed("maskrcnn_resnet50_fpn", mask_encoding=pb.InferParameter(string_param="gif"))
    assert caught.value.field == "mask_encoding"
    with pytest.raises(InvalidArgumentError, match="no value"):
        parsed("resnet50", top_k=pb.InferParameter())
