"""What the programs know of each kind of task. It imports no protobuf, so that help appears at once.

CONTRIBUTING.md lists the steps for a new kind.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

__all__ = ["ATTACHMENTS", "KINDS", "Kind", "method_of"]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of task.

    Attributes:
        catalog_tasks: the `task` of the builders that serve it.
        noun: what errors call such a model.
        purpose: what errors say that its options are for.
        panel: the help panel of its options.
        batch_sizes: the default maximum batch size on a CPU and on CUDA.
        onnx_builder: the builder of ONNX files of this kind. Empty if there is none.
        conventions: the values of `OnnxRecipe.outputs` for that builder.
        attachment: the record key, folder and suffix of the file that belongs to a result.
        media_count: how many media one of its items has.
    """

    catalog_tasks: tuple[str, ...]
    noun: str
    purpose: str
    panel: str
    batch_sizes: tuple[int, int]
    onnx_builder: str = ""
    conventions: tuple[str, ...] = ()
    attachment: tuple[str, str, str] | None = None
    media_count: int = 1


# fmt: off
KINDS: Final = {
    "classify": Kind(("classification", "quantization"), "a classifier", "classification", "Classification", (64, 128),
                     "onnx_classifier", ("logits", "probabilities", "embedding", "class-token")),
    "segment": Kind(("segmentation",), "a segmentation model", "segmentation", "Segmentation", (4, 16),
                    "onnx_segmenter", ("label-map", "final-labels"), ("label_map", "label_maps", "png")),
    "detect": Kind(("detection",), "a detector", "detection", "Detection", (16, 32),
                   "onnx_detector", ("yolo", "yolox", "yolo-final", "yolo-rows", "rt-detr", "detr", "detr-sigmoid")),
    "classify_clip": Kind(("video",), "a video model", "clips", "Clips and flow", (2, 8)),
    "estimate_flow": Kind(("optical_flow",), "an optical flow model", "optical flow", "Clips and flow", (2, 4),
                          attachment=("flow", "flows", "flo"), media_count=2),
    "infer": Kind(("tensors",), "a model that returns tensors", "tensors", "Tensors", (4, 8),
                  "onnx_tensors", ("tensors",)),
}
"""The kinds by their field in `Task.options`. The method in `Vision` has the same name in camel case."""
# fmt: on

ATTACHMENTS: Final = {kind.attachment[0]: kind.attachment[1] for kind in KINDS.values() if kind.attachment}
"""The folders of the files that belong to results, by record key."""


def method_of(field: str) -> str:
    """Return the name of a kind's method in `Vision`, such as `ClassifyClip`."""
    return field.title().replace("_", "")
