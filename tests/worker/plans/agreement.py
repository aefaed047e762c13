"""Checks what FAST does to answers, through a cluster: `python -m tests.worker.plans.agreement`.

Classifiers answer the same drawn scenes at both precisions. The weight sets of `demo/weights` are evaluated at both on
scenes that they were not trained on. It fails where top-1 agrees on less than 99 %, or a metric is worse by over 0.005.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.cluster import cluster
from benchmarks.harness.machine import Machine
from demo import dataset as shapes

from zoofleet import Classification, Classify, Client, PlanState, Precision
from zoofleet._evaluate import evaluate, open_dataset
from zoofleet._values.tasks import Task

SEED: Final = 7
PRECISIONS: Final = (Precision.EXACT, Precision.FAST)
CLASSIFIERS: Final = ("resnet18@random", "mobilenet_v3_large@random", "mobilenet_v3_small@SHAPES_V1")
TRAINED: Final = (
    ("mobilenet_v3_small@SHAPES_V1", "classes", None, "acc@1"),
    ("ssdlite320_mobilenet_v3_large@SHAPES_V1", "images", "annotations.json", "box_AP50"),
    ("lraspp_mobilenet_v3_large@SHAPES_V1", "images", "label_maps", "miou"),
    ("raft_small@SHAPES_V1", "frames", "flow", "epe"),
)
"""Each model with its images and annotations within the dataset, and its metric."""


def plan_of(client: Client, task: Task, media: Any) -> str:
    """Ask for FAST, wait until the search has ended, and return the name of the plan that serves."""
    list(client.stream(task, [media]))
    while (plan := client.load_model(task.model).plans[0]).state is PlanState.BUILDING:
        time.sleep(1)
    return plan.name


def top_1(client: Client, task: Classify, files: Sequence[Path]) -> dict[str, int]:
    """The best label of each file."""
    labels = {}
    for result in client.stream(task, files):
        if not isinstance(result.outcome, Classification):
            raise SystemExit(f"{result.item_id}: {result.error}")
        labels[result.item_id] = int(result.outcome.labels[0])
    return labels


def agree(client: Client, folder: Path) -> bool:
    """Print a row for each classifier, and return whether all agree enough."""
    print("\n| model | plan | scenes | different top-1 classes among them | equal top-1 |\n" + "| --- " * 5 + "|")
    files = sorted((folder / "classes").glob("*/*"))
    shares = []
    for model in CLASSIFIERS:
        plan = plan_of(client, Classify(model, precision=Precision.FAST), files[0])
        exact, fast = (top_1(client, Classify(model, precision=precision), files) for precision in PRECISIONS)
        shares.append(sum(fast[name] == label for name, label in exact.items()) / len(exact))
        print(f"| {model} | {plan} | {len(exact)} | {len(set(exact.values()))} | {shares[-1]:.1%} |", flush=True)
    return min(shares) >= 0.99


def stay_accurate(client: Client, folder: Path) -> bool:
    """Print a row for each trained model, and return whether none loses too much."""
    print("\n| model | plan | items | metric | EXACT | FAST |\n" + "| --- " * 6 + "|")
    losses = []
    for model, images, labels, metric in TRAINED:
        truth = folder / labels if labels else None
        datasets = [open_dataset(model, folder / images, truth, precision=precision) for precision in PRECISIONS]
        samples = datasets[1].samples
        plan = plan_of(client, datasets[1].task, samples[0].media)
        exact, fast = (evaluate(client, dataset).metrics[metric] for dataset in datasets)
        losses.append(fast - exact if metric == "epe" else exact - fast)
        print(f"| {model} | {plan} | {len(samples)} | {metric} | {exact:.4f} | {fast:.4f} |", flush=True)
    return all(loss <= 0.005 for loss in losses)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scenes", type=int, default=1000, help="of classifiers; the other models get fewer")
    count = parser.parse_args().scenes
    print(f"On: {Machine.here()}")
    with tempfile.TemporaryDirectory(prefix="zoofleet-agreement-") as name:
        folder = Path(name)
        shapes.write_classes(folder, SEED, count)
        shapes.write_images(folder, SEED, max(count // 10, 1))
        shapes.write_flow(folder, SEED, max(count // 50, 1))
        async with cluster(folder, workers=1, threads=1) as running:
            with Client(running.address) as client:
                held = [await asyncio.to_thread(check, client, folder) for check in (agree, stay_accurate)]
    if not all(held):
        raise SystemExit("FAST strays further from EXACT than it may")


if __name__ == "__main__":
    asyncio.run(main())
