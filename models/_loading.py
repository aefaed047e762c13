"""Builds models with published weights quickly, by skipping random initialization.

Like torchvision, `get_model` initializes parameters randomly even if it then loads weights, so that a given seed leaves
the random number generator in the same state. A server does not need that, so this module leaves parameters
uninitialized and then replaces them with the file's tensors. The tensors are read into memory instead of being
memory-mapped, so truncating or overwriting the file later cannot crash the process with SIGBUS.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from zoofleet.models._hub import cached_if_valid, given_state
from zoofleet.models._registry import get_model
from zoofleet.models._weights import WeightsEnum

__all__ = ["empty_model", "load_model"]

_DRAWING: Final = frozenset(
    {"uniform_", "normal_", "trunc_normal_", "erfinv_"}
    | {f"{rule}_{shape}_" for rule in ("kaiming", "xavier") for shape in ("uniform", "normal")}
)
"""The names of the torch functions that fill a tensor with random initial values. They are skipped to load faster.

`erfinv_` is included because `trunc_normal_` uses it to transform its random values.
"""

_DRAWING_AGAIN: Final = frozenset({"uniform_", "normal_"})
"""The random fills that `torch.nn.init.trunc_normal_` repeats until all values are within its bounds.

If they are skipped, the tensor holds arbitrary memory, and that loop might never end. The tensor is therefore filled
with zeros if the next operation reads it.
"""

_quantizing: Final = threading.Lock()
"""A lock that lets only one thread at a time build an INT8 model, which changes the process-wide warning filters."""


def load_model(name: str, weights: WeightsEnum, **config: Any) -> nn.Module:
    """Build a model with published weights like `get_model`, but in about the time it takes to read the file.

    This function uses no random number generator, and is safe to call from several threads at once.

    Args:
        name: a registered name.
        weights: the weight set, one of the builder's.
        **config: the builder's arguments other than `weights` and `progress`.

    Returns:
        The model on the CPU, equal in all its tensors to what `get_model` returns.

    Raises:
        WeightsUnavailableError: neither the cache nor the URL, checkout or mirror has the file.
        InvalidWeightsError: the file is not the published one, holds code, or does not fit the model.
    """
    converts = bool(config.get("quantize"))
    with cached_if_valid(weights.url):
        # Read the weights before taking the quantization lock below, because a download can take minutes.
        state = weights.get_state_dict(progress=False)
        with (
            _quantizing if converts else contextlib.nullcontext(),
            _Undrawn(zeros=converts),
            given_state(state, assign=not converts),
        ):
            return get_model(name, weights=weights, progress=False, **config)


def empty_model(name: str, **config: Any) -> nn.Module:
    """Build a model with uninitialized parameters, for the caller to load. Backbone weights are not downloaded."""
    with _Undrawn(zeros=False), given_state(None, assign=False):
        return get_model(name, weights=None, progress=False, **config)


class _Undrawn(TorchFunctionMode):
    """A context manager that skips random initialization in the current thread.

    Args:
        zeros: fill the skipped tensors with zeros. Use this if they are read before loading, as when float layers are
            packed into INT8 layers. Otherwise, most stay uninitialized and their memory is never touched.
    """

    def __init__(self, *, zeros: bool) -> None:
        super().__init__()
        self._zeros = zeros
        self._last: Tensor | None = None
        """The tensor whose initialization was just skipped. It is zeroed only if the next operation reads it."""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        last, self._last = self._last, None
        if name not in _DRAWING:
            if last is not None and any(argument is last for argument in args):
                last.detach().zero_()
            return func(*args, **kwargs)
        tensor: Tensor = args[0] if args else kwargs["tensor"]
        if self._zeros:
            tensor.detach().zero_()
        elif name in _DRAWING_AGAIN:
            self._last = tensor
        return tensor
