"""Mixins that make float classifiers quantizable.

In shapes, N is the number of images, and H and W are the height and width of an image or feature map.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor, nn
from torch.ao import quantization
from torch.ao.nn.quantized import FloatFunctional
from torch.ao.quantization import DeQuantStub, QuantStub

__all__ = ["Quantizable", "QuantizableInception", "without_expected_warnings"]

# The beginnings of harmless warnings that PyTorch emits during INT8 conversion, which are suppressed. Eager
# quantization is deprecated, but the constraints file pins a PyTorch release that has it. Some observers never run,
# because they belong to residual additions or auxiliary heads that are unused in eval mode. The onednn engine warns
# about full 8-bit ranges, which are intended.
_EXPECTED_WARNINGS: Final = (
    "torch.ao.quantization is deprecated",
    "torch.quantize_per_tensor",
    "TypedStorage is deprecated",
    "must run observer before calling calculate_qparams",
    "Default qconfig of oneDNN backend",
    "Please use quant_min and quant_max to specify the range for observers",
)


class Quantizable(nn.Module):
    """A mixin that wraps a classifier in quantization stubs. List it before the classifier in the base classes.

    Attributes:
        quant: observes the input, and quantizes it once the model is converted.
        dequant: converts the logits back to float.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.quant = QuantStub()
        self.dequant = DeQuantStub()

    def forward(self, x: Any) -> Any:
        """Logits of a batch of images: float (N, 3, H, W) to float (N, num_classes)."""
        return self.dequant(super().forward(self.quant(x)))

    def fuse_model(self, is_qat: bool | None = None) -> None:
        """Fuse each convolution with the batch norm and ReLU that follow it, in place.

        In an `nn.Sequential`, these groups are found from the order of the children. Any other module lists its groups
        by child name in the class attribute `fused`.

        Args:
            is_qat: whether to fuse for quantization-aware training, which keeps the batch norms instead of folding them
                into the convolutions; None uses `self.training`.
        """
        is_qat = self.training if is_qat is None else is_qat
        join = quantization.fuse_modules_qat if is_qat else quantization.fuse_modules
        for module in list(self.modules()):
            for names in _runs(module) if isinstance(module, nn.Sequential) else getattr(module, "fused", ()):
                with without_expected_warnings():
                    join(module, list(names), inplace=True)  # type: ignore[no-untyped-call]


class QuantizableInception(Quantizable):
    """A mixin that makes GoogLeNet and Inception v3 quantizable.

    It concatenates branches with `FloatFunctional`, so that each concatenation gets its own INT8 scale. It also
    quantizes the input only after the network's own input rescaling, which must run in float.
    """

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(concat=FloatFunctional, **kwargs)

    def rescale(self, x: Tensor) -> Tensor:
        """Rescale images (N, 3, H, W) to the range that the weights expect, then apply the quantization stub."""
        quantized: Tensor = self.quant(super().rescale(x))  # type: ignore[misc]
        return quantized

    def forward(self, x: Tensor) -> Any:
        """Classify float images (N, 3, H, W). The output has the same form as the float model's, also in training."""
        # Call the float network's `forward` directly. `Quantizable.forward` would quantize the input, but here
        # `rescale` does that later.
        out = super(Quantizable, self).forward(x)
        # In training, the output is a tuple with the auxiliary logits, and is already float.
        return self.dequant(out) if isinstance(out, Tensor) else out


def _runs(module: nn.Sequential) -> list[list[str]]:
    """Find the layers to fuse in a Sequential: each convolution followed by a batch norm and, optionally, a ReLU.

    Return the child names of each group, such as `[["0", "1", "2"], ["3", "4"]]`.
    """
    names = [name for name, _ in module.named_children()]
    kinds = [type(child) for child in module.children()]
    return [
        names[i : i + 3] if kinds[i + 2 : i + 3] == [nn.ReLU] else names[i : i + 2]
        for i in range(len(names))
        if kinds[i : i + 2] == [nn.Conv2d, nn.BatchNorm2d]
    ]


@contextmanager
def without_expected_warnings() -> Iterator[None]:
    """Suppress the warnings that PyTorch emits during every conversion."""
    with warnings.catch_warnings():
        for message in _EXPECTED_WARNINGS:
            warnings.filterwarnings("ignore", message=message)
        yield
