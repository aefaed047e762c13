"""Prints the results of the headline benchmark as Markdown tables."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

FAST, DEFAULT = "Zoofleet FAST", "Zoofleet default"
DATALOADER, RAY, DAFT, SCRIPT = "DataLoader", "Ray Data", "Daft", "ONNX Runtime script"
NAMES = (FAST, DEFAULT, DATALOADER, RAY, DAFT, SCRIPT)

Rounds = Sequence[Mapping[str, float]]


def _total(rounds: Rounds, field: str) -> float:
    return sum(each[field] for each in rounds)


def _rate(rounds: Rounds) -> float:
    return _total(rounds, "images") / _total(rounds, "seconds")


def _figure(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:#.3g}"


def _ratio(row: Mapping[str, Any], name: str, peers: Sequence[str]) -> str:
    rates = {each: _rate(figures["rounds"]) for each, figures in row["contestants"].items()}
    best = max((rates[peer] for peer in peers if peer in rates), default=None)
    return f"{rates[name] / best:.2f} ({row['targets'][name]})" if best and name in rates else ""


def _table(
    title: str, rows: Mapping[str, Any], cell: Callable[[Rounds], str], ratios: Mapping[str, tuple[str, Sequence[str]]]
) -> str:
    lines = [[title, *NAMES, *ratios], ["---"] * (1 + len(NAMES) + len(ratios))]
    for row in rows.values():
        cells = [cell(row["contestants"][name]["rounds"]) if name in row["contestants"] else "" for name in NAMES]
        lines.append([row["title"], *cells, *(_ratio(row, *ratio) for ratio in ratios.values())])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def tables(rows: Mapping[str, Any]) -> str:
    """Return throughput with its ratios and targets, then CPU time and memory."""
    ratios = {
        "FAST / best peer (target)": (FAST, (DATALOADER, RAY, DAFT, SCRIPT)),
        "Default / best torchvision peer (target)": (DEFAULT, (DATALOADER, RAY, DAFT)),
    }

    def cost(rounds: Rounds) -> str:
        milliseconds = 1000 * _total(rounds, "cpu_seconds") / _total(rounds, "images")
        return f"{_figure(milliseconds)} / {max(each['worker_mib'] for each in rounds)}"

    every = [each for row in rows.values() for figures in row["contestants"].values() for each in figures["rounds"]]
    return "\n\n".join(
        [
            _table("Images/s", rows, lambda rounds: _figure(_rate(rounds)), ratios),
            _table("CPU ms per image / peak worker MiB", rows, cost, {}),
            f"Other processes used {_total(every, 'other_cpu_seconds') / _total(every, 'seconds'):.2f} cores.",
            *sorted({f"Measured on {row['machine']}." for row in rows.values()}),
        ]
    )
