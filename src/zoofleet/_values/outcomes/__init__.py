"""The kinds of result. Each has one module with its class, record, columns, attachment and drawing."""

from typing import Final, TypeAlias

from zoofleet._values.outcomes import classification, detections, flow, segmentation, tensors
from zoofleet._values.outcomes.base import OutcomeKind

__all__ = ["OUTCOME_KINDS", "Outcome"]

Outcome: TypeAlias = (
    classification.Classification | segmentation.Segmentation | detections.Detections | flow.Flow | tensors.Tensors
)
"""What a model says of an item, by the kind of its task."""

OUTCOME_KINDS: Final[dict[str, OutcomeKind]] = {
    module.KIND.type.field: module.KIND for module in (classification, segmentation, detections, flow, tensors)
}
"""The kinds by the `field` of their class."""
