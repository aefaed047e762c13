"""Measures the accuracy of a model on an annotated dataset, as `zoofleet evaluate` does.

Example:
    from zoofleet import Client
    from zoofleet.evaluation import evaluate, open_dataset, save_plots

    with Client() as client:
        evaluation = evaluate(client, open_dataset("resnet50", "imagenet/val"))
    print(evaluation.metrics["acc@1"], evaluation.per_category, evaluation.notes)
    save_plots(evaluation, "plots")
"""

from zoofleet._evaluate.boxes import AnnotationFormat
from zoofleet._evaluate.datasets import Dataset, open_dataset
from zoofleet._evaluate.details import Mistake
from zoofleet._evaluate.evaluation import Evaluation, Failure
from zoofleet._evaluate.evaluator import Progress, evaluate
from zoofleet._evaluate.matching import ClassOrder
from zoofleet._evaluate.plots import save_plots

__all__ = [
    "AnnotationFormat",
    "ClassOrder",
    "Dataset",
    "Evaluation",
    "Failure",
    "Mistake",
    "Progress",
    "evaluate",
    "open_dataset",
    "save_plots",
]
