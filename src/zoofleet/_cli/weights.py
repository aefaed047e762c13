"""`zoofleet models add` and `remove`, and how custom weights are displayed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from zoofleet._cli.connection import connect
from zoofleet._cli.console import escape, gib, stderr, stdout
from zoofleet._cli.options import Address
from zoofleet._wire.address import DEFAULT_ADDRESS
from zoofleet.errors import UnavailableError, ZoofleetError

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

    from zoofleet import CustomWeights
    from zoofleet._catalog import ModelName

_PREPROCESSING: Final = "Preprocessing (defaults follow --like)"
_SHOWN_NAMES: Final = 12
_LIST_SECONDS: Final = 3.0
"""How long commands that also work offline wait for a scheduler."""

_STAGES: Final = {"waiting": "Waiting for a worker", "converting": "Converting and test-running"}

Tenant: TypeAlias = Annotated[
    str,
    typer.Option("--tenant", help="The tenant that owns the custom weights. By default, your own.", show_default=False),
]
_Name: TypeAlias = Annotated[
    str, typer.Argument(metavar="BUILDER@NAME", help="A builder and a lowercase name, such as resnet18@parts.")
]


def _override(flag: str, metavar: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(
        flag, metavar=metavar, help=text, rich_help_panel=_PREPROCESSING, show_default=False
    )
    return option


def add(
    name: _Name,
    source: Annotated[
        str,
        typer.Argument(
            metavar="CHECKPOINT", help="A safetensors or torch.save file: a path, a URI, or hf://OWNER/REPO."
        ),
    ],
    categories: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Class names: a text, JSON or COCO file, or a built-in list such as imagenet or coco. The background "
            "class is optional. By default, classes are numbered.",
        ),
    ] = None,
    keypoint_names: Annotated[
        str, typer.Option(metavar="A,B,...", help="Keypoint names. By default, those of a COCO file, or numbers.")
    ] = "",
    like: Annotated[
        str,
        typer.Option(
            metavar="WEIGHTS",
            help="The weight set that training began with, such as IMAGENET1K_V1, or 'random' for none. By default, "
            "the builder's default set.",
        ),
    ] = "",
    input_size: Annotated[
        int | None,
        _override("--input-size", "PIXELS", "A classifier's crop size, or the shorter side for other models."),
    ] = None,
    resize_size: Annotated[
        int | None, _override("--resize-size", "PIXELS", "The shorter side before a classifier's crop.")
    ] = None,
    max_size: Annotated[int | None, _override("--max-size", "PIXELS", "A detector's maximum longer side.")] = None,
    mean: Annotated[str, _override("--mean", "R,G,B", "Normalization mean, for pixel values from 0 to 1.")] = "",
    std: Annotated[str, _override("--std", "R,G,B", "Normalization standard deviation.")] = "",
    interpolation: Annotated[str, _override("--interpolation", "MODE", "bilinear or bicubic.")] = "",
    anchor_sizes: Annotated[
        list[str] | None,
        _override("--anchor-sizes", "A,B,...", "Anchor sizes. Give it once, or once per feature map."),
    ] = None,
    aspect_ratios: Annotated[str, _override("--aspect-ratios", "A,B,...", "Anchor aspect ratios.")] = "",
    tenant: Tenant = "",
    address: Address = DEFAULT_ADDRESS,
) -> None:
    """Add your own checkpoint to the cluster. An existing name is replaced; running jobs keep their weights."""
    from zoofleet import Preprocessing

    preprocessing = Preprocessing(
        input_size=input_size,
        resize_size=resize_size,
        max_size=max_size,
        mean=_numbers("--mean", mean),
        std=_numbers("--std", std),
        interpolation=interpolation,
        anchor_sizes=tuple(_numbers("--anchor-sizes", group) for group in anchor_sizes or ()),
        aspect_ratios=_numbers("--aspect-ratios", aspect_ratios),
    )
    with connect(address) as client, download_bars() as bars:
        weights = client.add_weights(
            name,
            source,
            categories=categories,
            keypoint_names=[each.strip() for each in keypoint_names.split(",")] if keypoint_names else (),
            like=like,
            preprocessing=preprocessing,
            tenant=tenant,
            on_progress=_Stages(bars).show,
        )
    print_weights(weights)


def remove(name: _Name, tenant: Tenant = "", address: Address = DEFAULT_ADDRESS) -> None:
    """Remove custom weights. Unfinished jobs keep using them."""
    with connect(address) as client:
        client.remove_weights(name, tenant=tenant)
    stdout().print(f"Removed {escape(name)}")


def _numbers(flag: str, text: str) -> tuple[float, ...]:
    try:
        return tuple(map(float, text.replace(",", " ").split()))
    except ValueError:
        raise typer.BadParameter(f"{flag} is {text!r}; accepted: numbers separated by commas") from None


def download_bars() -> Progress:
    """Return progress bars for transfers of bytes."""
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    return Progress(
        TextColumn("{task.description}"),
        BarColumn(bar_width=32),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
        TimeRemainingColumn(compact=True, elapsed_when_finished=True),
        console=stderr(),
    )


class _Stages:
    """Shows a bar for each stage that transfers bytes, and a line for each other stage."""

    def __init__(self, bars: Progress) -> None:
        self._bars = bars
        self._tasks: dict[str, TaskID] = {}

    def show(self, stage: str, done: int, total: int | None) -> None:
        title = _STAGES.get(stage, stage.capitalize())
        if stage not in ("downloading", "uploading"):
            self._bars.console.print(f"{title} …")
            return
        if stage not in self._tasks:
            self._tasks[stage] = self._bars.add_task(title)
        self._bars.update(self._tasks[stage], completed=done, total=total)


def custom_weights(address: str, tenant: str) -> list[CustomWeights]:
    """Return a tenant's custom weights. Without a reachable scheduler, say so and return none."""
    import asyncio

    from zoofleet import AsyncClient

    async def read() -> list[CustomWeights]:
        async with asyncio.timeout(_LIST_SECONDS), AsyncClient(address, retry_timeout=0) as client:
            return [weights async for weights in client.list_weights(tenant=tenant)]

    try:
        return asyncio.run(read())
    except (ZoofleetError, TimeoutError) as error:
        reason = "no scheduler answers" if isinstance(error, UnavailableError | TimeoutError) else str(error)
        stderr().print(f"[dim]Custom weights at {escape(address)} are not shown: {escape(reason)}[/]", soft_wrap=True)
        return []


def resolved(name: str, address: str) -> ModelName:
    """Parse a model's name. Custom weights are looked up, which gives their digest and categories."""
    from zoofleet._catalog import ModelName
    from zoofleet._values.weights import described

    if not (model := ModelName.parse(name)).is_custom:
        return model
    with connect(address) as client:
        return described(client.get_weights(name))


def print_weights(weights: CustomWeights) -> None:
    """Print what is known about custom weights."""
    transforms = {**weights.preprocessing.given(), **weights.transforms}
    preset = transforms.pop("preset")
    if "crop_size" in transforms or preset == "SemanticSegmentation":
        transforms.pop("input_size", None)  # the preset has it under its own name
    stdout().print(f"[bold]{escape(weights.model or weights.pinned_model)}[/]")
    for what, value in (
        ("digest", weights.pinned_model),
        ("classes", _names(weights.categories, weights.category_count)),
        ("keypoints", _names(weights.keypoint_names, len(weights.keypoint_names))),
        ("like", weights.like),
        ("input", ", ".join([preset, *(f"{name}={value}" for name, value in transforms.items())])),
        ("file", f"{gib(weights.size_bytes)}, added {weights.create_time:%Y-%m-%d %H:%M} UTC"),
        *(("note", note) for note in weights.notes),
    ):
        if value:
            stdout().print(f"  {what:<9} {escape(value)}", soft_wrap=True)


def _names(names: Sequence[str], count: int) -> str:
    if not names:
        return str(count or "")
    return f"{count}: {', '.join(names[:_SHOWN_NAMES])}{', …' if count > _SHOWN_NAMES else ''}"
