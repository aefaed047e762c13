"""Extracts a model's intermediate outputs by tracing it with torch.fx."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import Any, Final

from torch import fx, nn

from zoofleet.errors import InvalidArgumentError
from zoofleet.models.maxvit import PartitionAttentionLayer
from zoofleet.models.swin_transformer import ShiftedWindowAttention

__all__ = ["FeatureExtractor", "create_feature_extractor", "get_graph_node_names"]


LEAF_MODULES: Final = (ShiftedWindowAttention, PartitionAttentionLayer)
"""Modules that torch.fx cannot trace, because their control flow depends on the input's shape."""


class _NamingTracer(fx.Tracer):
    """A torch.fx tracer that records a readable name for each graph node in `names`.

    A module call is named by the module's path, such as `layer1.0.conv1`. A function call is named by the path of the
    calling module and the function's name, such as `layer1.0.add`.
    """

    def __init__(self, leaf_modules: Sequence[type[nn.Module]] = (), **options: Any) -> None:
        super().__init__(**options)
        self.leaf_modules = tuple(leaf_modules)
        self.names: dict[fx.Node, str] = {}
        self._path = ""
        self._counts: dict[str, int] = {}

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        """Return whether a module is a single node: a `torch.nn` layer or one of `leaf_modules`."""
        return isinstance(m, self.leaf_modules) or super().is_leaf_module(m, module_qualified_name)

    def call_module(self, m: nn.Module, forward: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Trace a module, using its path as the name prefix of the nodes that it creates."""
        outer, self._path = self._path, self.path_of_module(m)
        try:
            return super().call_module(m, forward, args, kwargs)
        finally:
            self._path = outer

    def create_node(self, kind: str, target: Any, args: Any, kwargs: Any, *more: Any, **options: Any) -> fx.Node:
        """Create a node and record its name. Repeated names get the suffixes `_1`, `_2` and so on."""
        node = super().create_node(kind, target, args, kwargs, *more, **options)
        if kind == "call_module":
            name = self._path
        else:
            plain = target if isinstance(target, str) else target.__name__.strip("_")
            name = f"{self._path}.{plain}" if self._path and kind != "get_attr" else plain
        count = self._counts.get(name, 0)
        self._counts[name] = count + 1
        self.names[node] = f"{name}_{count}" if count else name
        return node


class FeatureExtractor(fx.GraphModule):
    """A model pruned to compute only the requested outputs, with separate graphs for training and evaluation.

    Args:
        root: the model; its layers are shared, not copied, and keep their names.
        train_graph: the graph to run in training mode.
        eval_graph: the graph to run in evaluation mode.
    """

    def __init__(self, root: nn.Module, train_graph: fx.Graph, eval_graph: fx.Graph) -> None:
        super().__init__(root, eval_graph)
        for node in train_graph.nodes:
            if node.op in ("call_module", "get_attr"):
                _share(root, self, node.target)
        self._graphs = {True: train_graph, False: eval_graph}
        self.train(root.training)

    def train(self, mode: bool = True) -> FeatureExtractor:
        """Set training or evaluation mode, and switch to the matching graph."""
        if "_graphs" in self.__dict__:
            self.graph = self._graphs[mode]
        return super().train(mode)


def _share(source: nn.Module, target: nn.Module, path: str) -> None:
    """Add the submodule, parameter or buffer at `path` in `source` to `target`, without copying it."""
    *parents, name = path.split(".")
    for parent in parents:
        source = getattr(source, parent)
        if not hasattr(target, parent):
            target.add_module(parent, nn.Module())
        target = getattr(target, parent)
    value = getattr(source, name)
    if name in source._buffers:
        target.register_buffer(name, value)
    else:
        setattr(target, name, value)


def get_graph_node_names(
    model: nn.Module,
    tracer_kwargs: Mapping[str, Any] | None = None,
    suppress_diff_warning: bool = False,
    concrete_args: Mapping[str, Any] | None = None,
) -> tuple[list[str], list[str]]:
    """Return the node names that `create_feature_extractor` accepts for a model, in execution order.

    A layer's node has the layer's name in the state dict, with the suffix `_1`, `_2` and so on if the layer is called
    again. A function's node has the path of the calling module followed by the function's name.

    Args:
        model: a model that torch.fx can trace: its control flow must not depend on tensors.
        tracer_kwargs: options for `torch.fx.Tracer`, plus `leaf_modules`: module types to treat as single nodes.
        suppress_diff_warning: do not warn if the training and evaluation graphs have different nodes.
        concrete_args: fixed values, by name, for arguments of `forward` that should not be traced.

    Returns:
        The node names in training mode, and the node names in evaluation mode.

    Raises:
        InvalidArgumentError: torch.fx cannot trace the model.
    """
    train, evaluation = (_traced(model, mode, tracer_kwargs, concrete_args) for mode in (True, False))
    names = (list(train.values()), list(evaluation.values()))
    if not suppress_diff_warning and names[0] != names[1]:
        warnings.warn("the model has different nodes in training and evaluation mode", UserWarning, stacklevel=2)
    return names


def create_feature_extractor(
    model: nn.Module,
    return_nodes: Sequence[str] | Mapping[str, str] | None = None,
    train_return_nodes: Sequence[str] | Mapping[str, str] | None = None,
    eval_return_nodes: Sequence[str] | Mapping[str, str] | None = None,
    tracer_kwargs: Mapping[str, Any] | None = None,
    suppress_diff_warning: bool = False,
    concrete_args: Mapping[str, Any] | None = None,
) -> FeatureExtractor:
    """Create a module that returns intermediate outputs of a model, and skips computation that they do not need.

    Args:
        model: a model that torch.fx can trace: its control flow must not depend on tensors. Its layers are shared, not
            copied.
        return_nodes: a list of node names, or a mapping from node names to output keys. The name of a container module
            selects its last node.
        train_return_nodes: the nodes to return in training mode. Pass this and `eval_return_nodes` instead of
            `return_nodes`.
        eval_return_nodes: the nodes to return in evaluation mode.
        tracer_kwargs: options for `torch.fx.Tracer`, plus `leaf_modules`: module types to treat as single nodes.
        suppress_diff_warning: do not warn if the training and evaluation graphs have different nodes.
        concrete_args: fixed values, by name, for arguments of `forward` that should not be traced.

    Returns:
        A module that takes the model's arguments and returns a dict of the outputs, in the requested order.

    Raises:
        InvalidArgumentError: a node does not exist, the nodes are not given as either `return_nodes` or both per-mode
            arguments, or torch.fx cannot trace the model.
    """
    each = (train_return_nodes, eval_return_nodes) if return_nodes is None else (return_nodes, return_nodes)
    if return_nodes is not None and (train_return_nodes is not None or eval_return_nodes is not None):
        raise InvalidArgumentError("return_nodes cannot be combined with train_return_nodes or eval_return_nodes")
    graphs, orders = [], []
    for mode, wanted in zip((True, False), each, strict=True):
        if wanted is None:
            raise InvalidArgumentError("give either return_nodes, or both train_return_nodes and eval_return_nodes")
        names = _traced(model, mode, tracer_kwargs, concrete_args)
        orders.append(list(names.values()))
        graphs.append(_cut(names, wanted if isinstance(wanted, Mapping) else {name: name for name in wanted}))
    if return_nodes is not None and not suppress_diff_warning and orders[0] != orders[1]:
        warnings.warn("the model has different nodes in training and evaluation mode", UserWarning, stacklevel=2)
    return FeatureExtractor(model, *graphs)


def _traced(
    model: nn.Module,
    training: bool,
    tracer_kwargs: Mapping[str, Any] | None,
    concrete_args: Mapping[str, Any] | None,
) -> dict[fx.Node, str]:
    """Trace a model in the given mode, and return the name of every node except the output."""
    options = dict(tracer_kwargs or {})
    options["leaf_modules"] = (*LEAF_MODULES, *options.get("leaf_modules", ()))
    tracer = _NamingTracer(**options)
    before = model.training
    modes = {name: module.training for name, module in model.named_modules()}
    try:
        model.train(training)
        graph = tracer.trace(model, dict(concrete_args) if concrete_args else None)
    except fx.proxy.TraceError as error:
        raise InvalidArgumentError(f"torch.fx cannot trace {type(model).__name__}: {error}"[:500]) from error
    finally:
        model.train(before)
        for name, module in model.named_modules():
            module.training = modes[name]
    return {node: tracer.names[node] for node in graph.nodes if node.op != "output"}


def _cut(names: Mapping[fx.Node, str], wanted: Mapping[str, str]) -> fx.Graph:
    """Make a traced graph return the `wanted` nodes as a dict, remove the nodes that they do not need, and return it.

    `names` maps each node of the graph to its name. `wanted` maps node or module names to keys of the output dict.
    """
    graph = next(iter(names)).graph
    found = {}
    for name, given in wanted.items():
        nodes = [node for node, own in names.items() if own == name or own.startswith(f"{name}.")]
        if not nodes:
            raise InvalidArgumentError(f"the model has no node {name!r}; get_graph_node_names lists its nodes")
        found[given] = nodes[-1]
    for node in list(graph.nodes):
        if node.op == "output":
            graph.erase_node(node)
    graph.output(found)
    for node in reversed(graph.nodes):
        if not node.users and node.op not in ("placeholder", "output"):
            graph.erase_node(node)
    return graph
