"""Measures the accuracy of models on annotated images or clips. `zoofleet.evaluation` exports the public API.

To measure without a cluster, call `metric = dataset.new_metric()`, then `metric.add(sample, outcome)` for each of
`dataset.samples`.
"""

from zoofleet._evaluate.average_precision import AveragePrecision
from zoofleet._evaluate.datasets import Dataset, open_dataset
from zoofleet._evaluate.evaluation import Evaluation, Failure
from zoofleet._evaluate.evaluator import Progress, evaluate
from zoofleet._evaluate.metrics import EndPointError, MeanIou, Metric, Sample, Scores, TopK
from zoofleet._evaluate.plots import require_matplotlib, save_plots
from zoofleet._evaluate.report import Row, published, require_task, rows

__all__ = [
    "AveragePrecision",
    "Dataset",
    "EndPointError",
    "Evaluation",
    "Failure",
    "MeanIou",
    "Metric",
    "Progress",
    "Row",
    "Sample",
    "Scores",
    "TopK",
    "evaluate",
    "open_dataset",
    "published",
    "require_matplotlib",
    "require_task",
    "rows",
    "save_plots",
]
