"""Extracts a network's intermediate outputs, for use as a detection or segmentation backbone."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn

from zoofleet.errors import InvalidArgumentError

__all__ = ["IntermediateLayerGetter"]


class IntermediateLayerGetter(nn.ModuleDict):
    """Runs a network's child modules in order, and returns the outputs of selected ones by name.

    Children after the last requested one are dropped. The others keep their names, so published state dicts still load.
    This only works for networks that call their direct children sequentially.

    Args:
        model: the network, whose children are shared, not copied.
        return_layers: maps the name of a child module to the key under which its output is returned.

    Raises:
        InvalidArgumentError: a name in `return_layers` is not a child of the network.
    """

    def __init__(self, model: nn.Module, return_layers: Mapping[str, str]) -> None:
        children = dict(model.named_children())
        missing = [name for name in return_layers if name not in children]
        if missing:
            raise InvalidArgumentError(f"no layers {missing} in the network; it has {list(children)}")
        names = list(children)
        last = max(names.index(name) for name in return_layers)
        super().__init__({name: children[name] for name in names[: last + 1]})
        self.return_layers = dict(return_layers)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        """Run the layers on an input such as (N, 3, H, W), and return the requested outputs in layer order."""
        results = {}
        for name, layer in self.items():
            x = layer(x)
            if name in self.return_layers:
                results[self.return_layers[name]] = x
        return results
