"""The layout of `--help`: panels of options, an example for each command, and aliases of verbs."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from typer.core import TyperGroup

MAX_UNGROUPED: Final = 12
"""A command with more options than this shows them in panels."""

PANELS: Final = {
    "Options": "--model --out --json --plots --like --precision",
    "Input": "--manifest --skip-done --secret --tls-fingerprint --annotations --limit --size",
    "Output": "--annotate --annotate-limit --output-uri --output-format --prune --prune-all "
    "--roll-interval --retention --webhook "
    "--webhook-secret --webhook-outages --pictures --picture-retention --baseline",
    "Load": "--mode --concurrency --rate --arrivals --streams --job-items --duration --count --warmup --timeout",
    **dict.fromkeys(("Classification", "Detection", "Clips and flow"), ""),  # from the table of task options
    "Video": "--max-frames --live --max-delay",
    "Classes": "--categories --keypoint-names",
    "Job": "--detach --priority --deadline --max-error-share --retries",
    "Cluster": "--replace --force --pool --tenant --address",
}
"""Panels in the order of the help, with the options that do not name a panel themselves."""

EXAMPLES: Final = {
    "": "submit photos/ -m fasterrcnn_resnet50_fpn\nvideo clip.mp4 -m fasterrcnn_resnet50_fpn --track",
    "up": "up\nup --workers 2 --data-dir /data/zoofleet\nup --http-port 50081",
    "submit": "submit photos/ -m resnet50 --out out\nsubmit photos/ -m fcos_resnet50_fpn --output-format csv",
    "video": "video clip.mp4 -m fcos_resnet50_fpn --line door=0.5,1,0.5,0",
    "evaluate": "evaluate resnet50 imagenet/val --json before.json",
    "compare": "compare before.json after.json",
    "bench": "bench -m resnet50 --rate 20 --duration 1m",
    "top": "top --interval 5s",
    "doctor": "doctor --address scheduler:50051",
    "scheduler": "scheduler --redis-url redis://redis:6379 --default-ttl 2h",
    "worker": "worker --scheduler scheduler:50051 --device cuda:0",
    "jobs list": "jobs list --tenant team-a --json",
    "jobs results": "jobs results 3fa8 --follow --out out",
    "jobs counts": "jobs counts s3://results/traffic --per minute --csv\njobs counts visitors --camera door --since 7d",
    "jobs update": "jobs update 3fa8 --priority 10 --ttl 7d",
    **{f"jobs {verb}": f"jobs {verb} 3fa8" for verb in ("show", "watch", "cancel", "pause", "resume", "delete")},
    "cameras add": "cameras add door rtsp://camera/live -m fcos_resnet50_fpn \\\n"
    "    --line entry=0,0.5,1,0.5 --retention 2h",
    "cameras apply": "cameras apply cameras.toml",
    "cameras pictures": "cameras pictures door --since 1h --out audit",
    "cameras counts": "cameras counts door\ncameras counts door --per day --since 90d --csv",
    "cameras list": "cameras list --json",
    **{f"cameras {verb}": f"cameras {verb} door" for verb in ("show", "watch", "pause", "resume", "delete")},
    "models list": "models list --task detect\nmodels list 'resnet*' --json",
    "models add": "models add resnet18@parts parts.pth --categories classes.txt\n"
    "models add onnx_detector@parts best.onnx",
    "models export": "models export hf://facebook/detr-resnet-50 detr/",
    "models quantize": "models quantize resnet18@parts parts-int8 photos/",
    "models delete": "models delete resnet18@parts",
    "models pull": "models pull resnet50 --dir mirror/",
    "models pin": "models pin resnet50 --worker workers/gpu-0",
    **{f"models {verb}": f"models {verb} resnet50" for verb in ("show", "load", "unload")},
    **{f"workers {verb}": f"workers {verb} gpu-0" for verb in ("show", "drain")},
    "workers list": "workers list --json",
    "workers deletion-costs": "workers deletion-costs --address zoofleet:50051",
    "dead-letters list": "dead-letters list --tenant team-a",
    "dead-letters show": "dead-letters show deadLetters/ID --save item.jpg",
    **{f"dead-letters {verb}": f"dead-letters {verb} --all" for verb in ("requeue", "delete")},
}
"""Command lines without the program's name, by command."""

_ALIASES: Final = {"show": "get", "delete": "remove"}
_PANEL_OF: Final = {option: panel for panel, options in PANELS.items() for option in options.split()}


class Root(TyperGroup):
    """The root command, which lays out the help of all commands and adds the aliases."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        _arrange(self, "")

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Show the commands first. Typer would put the global options, which few users need, above them."""
        from rich.console import Console
        from rich.panel import Panel
        from rich.table import Table

        bare: Any = copy.copy(self)
        bare.get_params = lambda _: []
        TyperGroup.format_help(bare, ctx, formatter)
        rows = Table.grid(padding=(0, 2))
        option: Any
        for option in self.get_params(ctx):
            variable = f" [dim]\\[{option.envvar}][/]" if option.envvar else ""
            rows.add_row(f"[bold cyan]{option.opts[0]}[/] {option.metavar or ''}", option.help + variable)
        title = "Global options, before the command"
        Console().print(Panel(rows, title=title, title_align="left", border_style="dim"))


def examples(path: str) -> str:
    """Return the example command lines of a command such as `jobs list`. Empty for a group."""
    lines = EXAMPLES.get(path, "").splitlines()
    return "\n".join(line if line.startswith(" ") else f"zoofleet {line}" for line in lines)


def _arrange(command: Any, path: str) -> None:
    command.get_params = partial(_with_short_types, command.get_params)
    if lines := examples(path):
        command.help = f"{inspect.cleandoc(command.help)}\n\nExample:\n{lines}"
    if len(command.params) > MAX_UNGROUPED and path not in ("scheduler", "worker"):  # settings have their own panels
        _group(command.params)
    children = getattr(command, "commands", {})
    for name, child in list(children.items()):
        _arrange(child, f"{path} {name}".strip().replace("streams", "cameras"))
        if name in _ALIASES:
            alias = children[_ALIASES[name]] = copy.copy(child)
            alias.name, alias.hidden = _ALIASES[name], True


def _group(parameters: list[Any]) -> None:
    """Give each option its panel, and sort them, because typer orders panels by their first option."""
    for each in parameters:
        if each.param_type_name == "option":
            each.rich_help_panel = each.rich_help_panel or _PANEL_OF.get(each.opts[0])
    order = {panel: place for place, panel in enumerate(PANELS)}  # other panels come first
    parameters.sort(key=lambda each: order.get(each.rich_help_panel, -1))


def _with_short_types(get_params: Callable[[Any], list[Any]], context: Any) -> list[Any]:
    """Keep typer from showing `<bool>` after flags, and long choices and type names, which squeeze a whole panel."""
    parameters = get_params(context)  # includes --help, which is created on demand
    for parameter in parameters:
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
        elif parameter.metavar is None and (record := parameter.get_help_record(context)):
            if "|" in record[0]:
                parameter.metavar = parameter.name.rpartition("_")[2].upper()
                parameter.help += f" One of: {record[0].split()[-1].strip('<>[]').replace('|', ', ')}."
            elif record[0].lower().endswith((" range>", " range")):
                parameter.metavar = "X" if "float" in record[0].lower() else "N"
    return parameters
