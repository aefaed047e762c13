"""Prints the commands, options, environment variables and metrics of the importable Zoofleet as JSON.

It runs with the sources of any release.
"""

import ast
import json
import os
import re
from pathlib import Path

import typer

import zoofleet
from zoofleet._cli import _commands

offered, required = set(), {}


def add_command(path, command):
    offered.add(f"command `{path}`")
    required[path] = []
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for parameter in command.params:
        if parameter in arguments:
            names = [f"argument {arguments.index(parameter) + 1}"]
        else:
            value = "" if parameter.is_flag else " VALUE"
            names = [f"option {name}{value}" for name in (*parameter.opts, *parameter.secondary_opts)]
        offered.update(f"{name} of `{path}`" for name in names)
        required[path] += names[:1] if parameter.required else []
        for variable in [parameter.envvar] if isinstance(parameter.envvar, str) else parameter.envvar or ():
            offered.update((f"variable {variable}", f"variable {variable} of `{path}`"))
    for name, subcommand in getattr(command, "commands", {}).items():
        add_command(f"{path} {name}", subcommand)


def add_source(source):
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(str(text)) if re.fullmatch(r"ZOOFLEET_\w*[^\W_]", text):
                offered.add(f"variable {text}")
            case ast.Call(ast.Name("gauge" | "counter" | "histogram"), [ast.Constant(name), *_]):
                add_metric(name, node)
            case ast.For(
                iter=ast.Tuple(rows),
                body=[ast.Expr(ast.Yield(ast.Call(ast.Name("gauge"), [ast.JoinedStr(parts), *_]) as call))],
            ):
                for row in rows:  # the first value of each row completes the name
                    name = "".join((part if isinstance(part, ast.Constant) else row.elts[0]).value for part in parts)
                    add_metric(name, call)


def add_metric(name, call):
    metric = f"{call.func.id} {name}"
    offered.add(metric)
    offered.update(f"label {each.value} of {metric}" for each in call.args[3:] if isinstance(each, ast.Constant))


add_command("zoofleet", typer.main.get_command(_commands))
for folder, _, files in os.walk(Path(zoofleet.__file__).parent, followlinks=True):
    for file in files:
        if file.endswith(".py") and re.search("ZOOFLEET_|zoofleet_", source := Path(folder, file).read_text()):
            add_source(source)
print(json.dumps({"offered": sorted(offered), "required": required}))
