"""GoogLeNet, also known as Inception v1.

Source: Szegedy et al., "Going Deeper with Convolutions", CVPR 2015, arXiv:1409.4842, with batch normalization after
each convolution (arXiv:1502.03167). The published weights were trained with 3x3 convolutions where the paper has 5x5.

In shapes, N is the number of images, and H and W are the height and width of an image or feature map. H' and W' are the
output height and width.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from zoofleet.models._registry import load_published, register_model
from zoofleet.models._weight_sets import GoogLeNet_Weights
from zoofleet.models._weights import WeightsEnum

__all__ = ["BasicConv2d", "Concat", "GoogLeNet", "GoogLeNetOutputs", "GoogLeNet_Weights", "googlenet"]


class GoogLeNetOutputs(NamedTuple):
    """The output of `GoogLeNet` in training mode.

    Attributes:
        logits: (N, num_classes).
        aux_logits2: (N, num_classes), from the second auxiliary head.
        aux_logits1: (N, num_classes), from the first auxiliary head.
    """

    logits: Tensor
    aux_logits2: Tensor
    aux_logits1: Tensor


class BasicConv2d(nn.Module):
    """Convolution without bias, batch norm, ReLU.

    Args:
        in_channels: channels of the input.
        out_channels: channels of the output.
        kernel_size: height and width of the convolution.
        **kwargs: passed to the convolution.
    """

    fused = (("conv", "bn", "relu"),)
    """The names of the child modules that quantization fuses into one INT8 layer: convolution, batch norm and ReLU."""

    def __init__(self, in_channels: int, out_channels: int, kernel_size: int | tuple[int, int], **kwargs: Any) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, out_channels, kernel_size, bias=False, **kwargs)
        self.bn = nn.BatchNorm2d(out_channels, eps=0.001)
        self.relu = nn.ReLU(inplace=True)

    def forward(self, x: Tensor) -> Tensor:
        """Apply the convolution, batch norm and ReLU to (N, in_channels, H, W)."""
        out: Tensor = self.relu(self.bn(self.conv(x)))
        return out


class Concat(nn.Module):
    """`torch.cat` as a module, so that quantizable models can swap in a `FloatFunctional`, which supports INT8."""

    def cat(self, tensors: list[Tensor], dim: int) -> Tensor:
        """Concatenate tensors along `dim`. All other dimensions must match."""
        return torch.cat(tensors, dim)


def from_imagenet_scale(x: Tensor) -> Tensor:
    """Convert (N, 3, H, W) from ImageNet normalization to the [-1, 1] range that the weights were trained on."""
    red, green, blue = x.unbind(1)  # (N, H, W) each
    return torch.stack(
        [
            red * (0.229 / 0.5) + (0.485 - 0.5) / 0.5,
            green * (0.224 / 0.5) + (0.456 - 0.5) / 0.5,
            blue * (0.225 / 0.5) + (0.406 - 0.5) / 0.5,
        ],
        1,
    )


class Inception(nn.Module):
    """Inception block with four parallel branches (figure 2b of the paper).

    Args:
        in_channels: channels of the input.
        ch1x1: channels of the 1x1 branch.
        ch3x3red: output channels of the second branch's 1x1 reduction.
        ch3x3: channels of the second branch.
        ch5x5red: output channels of the third branch's 1x1 reduction.
        ch5x5: channels of the third branch.
        pool_proj: channels of the pooling branch.
        concat: factory of the module that concatenates the branches.
    """

    def __init__(
        self,
        in_channels: int,
        ch1x1: int,
        ch3x3red: int,
        ch3x3: int,
        ch5x5red: int,
        ch5x5: int,
        pool_proj: int,
        concat: Callable[[], Any],
    ) -> None:
        super().__init__()
        self.branch1 = BasicConv2d(in_channels, ch1x1, 1)
        self.branch2 = nn.Sequential(BasicConv2d(in_channels, ch3x3red, 1), BasicConv2d(ch3x3red, ch3x3, 3, padding=1))
        self.branch3 = nn.Sequential(BasicConv2d(in_channels, ch5x5red, 1), BasicConv2d(ch5x5red, ch5x5, 3, padding=1))
        self.branch4 = nn.Sequential(
            nn.MaxPool2d(kernel_size=3, stride=1, padding=1, ceil_mode=True), BasicConv2d(in_channels, pool_proj, 1)
        )
        self.cat = concat()

    def forward(self, x: Tensor) -> Tensor:
        """Map (N, in_channels, H, W) to (N, ch1x1 + ch3x3 + ch5x5 + pool_proj, H, W)."""
        out: Tensor = self.cat.cat([self.branch1(x), self.branch2(x), self.branch3(x), self.branch4(x)], 1)
        return out


class InceptionAux(nn.Module):
    """Auxiliary classifier on an intermediate feature map, which gives the early layers extra gradients in training.

    Args:
        in_channels: channels of the feature map.
        num_classes: number of output classes.
        conv_block: convolution block factory with the signature of `BasicConv2d`; None for `BasicConv2d`.
        dropout: dropout probability before the last layer.
    """

    def __init__(
        self,
        in_channels: int,
        num_classes: int,
        conv_block: Callable[..., nn.Module] | None = None,
        dropout: float = 0.7,
    ) -> None:
        super().__init__()
        self.conv = (conv_block or BasicConv2d)(in_channels, 128, kernel_size=1)
        self.fc1 = nn.Linear(128 * 4 * 4, 1024)
        self.fc2 = nn.Linear(1024, num_classes)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor) -> Tensor:
        """Map (N, in_channels, H, W) to logits (N, num_classes)."""
        x = torch.flatten(self.conv(F.adaptive_avg_pool2d(x, (4, 4))), 1)  # (N, 2048)
        logits: Tensor = self.fc2(self.dropout(F.relu(self.fc1(x), inplace=True)))
        return logits


class GoogLeNet(nn.Module):
    """GoogLeNet: nine Inception blocks with a total stride of 32, average pooling and a linear classifier.

    Args:
        num_classes: number of output classes.
        aux_logits: add two auxiliary heads, whose logits are returned in training mode.
        transform_input: convert ImageNet-normalized input to the range [-1, 1], for weights trained on that range.
        init_weights: initialize weights from a normal distribution truncated to [-2, 2]. False keeps PyTorch's default
            initialization, which is much faster.
        dropout: dropout probability before the classifier.
        dropout_aux: dropout probability before an auxiliary head's last layer.
        concat: factory of the module that concatenates a block's branches. It must have a `cat` method like `Concat`.
    """

    def __init__(
        self,
        num_classes: int = 1000,
        aux_logits: bool = True,
        transform_input: bool = False,
        init_weights: bool = True,
        dropout: float = 0.2,
        dropout_aux: float = 0.7,
        concat: Callable[[], Any] = Concat,
    ) -> None:
        super().__init__()
        self.transform_input = transform_input
        self.conv1 = BasicConv2d(3, 64, 7, stride=2, padding=3)
        self.maxpool1 = nn.MaxPool2d(3, stride=2, ceil_mode=True)
        self.conv2 = BasicConv2d(64, 64, 1)
        self.conv3 = BasicConv2d(64, 192, 3, padding=1)
        self.maxpool2 = nn.MaxPool2d(3, stride=2, ceil_mode=True)
        self.inception3a = Inception(192, 64, 96, 128, 16, 32, 32, concat)
        self.inception3b = Inception(256, 128, 128, 192, 32, 96, 64, concat)
        self.maxpool3 = nn.MaxPool2d(3, stride=2, ceil_mode=True)
        self.inception4a = Inception(480, 192, 96, 208, 16, 48, 64, concat)
        self.inception4b = Inception(512, 160, 112, 224, 24, 64, 64, concat)
        self.inception4c = Inception(512, 128, 128, 256, 24, 64, 64, concat)
        self.inception4d = Inception(512, 112, 144, 288, 32, 64, 64, concat)
        self.inception4e = Inception(528, 256, 160, 320, 32, 128, 128, concat)
        self.maxpool4 = nn.MaxPool2d(2, stride=2, ceil_mode=True)
        self.inception5a = Inception(832, 256, 160, 320, 32, 128, 128, concat)
        self.inception5b = Inception(832, 384, 192, 384, 48, 128, 128, concat)
        self.aux1 = InceptionAux(512, num_classes, dropout=dropout_aux) if aux_logits else None
        self.aux2 = InceptionAux(528, num_classes, dropout=dropout_aux) if aux_logits else None
        self.avgpool = nn.AdaptiveAvgPool2d((1, 1))
        self.dropout = nn.Dropout(dropout)
        self.fc = nn.Linear(1024, num_classes)
        if init_weights:
            for module in self.modules():
                if isinstance(module, nn.Conv2d | nn.Linear):
                    nn.init.trunc_normal_(module.weight, mean=0, std=0.01, a=-2, b=2)

    def rescale(self, x: Tensor) -> Tensor:
        """Convert the input (N, 3, H, W) to the range [-1, 1] if `transform_input` is set."""
        return from_imagenet_scale(x) if self.transform_input else x

    def forward(self, x: Tensor) -> Tensor | GoogLeNetOutputs:
        """Compute the class logits for a batch of images.

        Args:
            x: float (N, 3, H, W), at least 15 pixels per side, normalized with the weights' transforms.

        Returns:
            float (N, num_classes). In training mode with auxiliary heads, a `GoogLeNetOutputs` that adds their logits.
        """
        x = self.rescale(x)
        x = self.conv3(self.conv2(self.maxpool1(self.conv1(x))))  # (N, 192, H/4, W/4)
        x = self.inception3b(self.inception3a(self.maxpool2(x)))  # (N, 480, H/8, W/8)
        x = self.inception4a(self.maxpool3(x))  # (N, 512, H/16, W/16)
        aux1 = self.aux1(x) if self.training and self.aux1 is not None else None
        x = self.inception4d(self.inception4c(self.inception4b(x)))  # (N, 528, H/16, W/16)
        aux2 = self.aux2(x) if self.training and self.aux2 is not None else None
        x = self.maxpool4(self.inception4e(x))  # (N, 832, H/32, W/32)
        x = self.inception5b(self.inception5a(x))  # (N, 1024, H/32, W/32)
        x = self.dropout(torch.flatten(self.avgpool(x), 1))  # (N, 1024)
        logits: Tensor = self.fc(x)
        return logits if aux1 is None or aux2 is None else GoogLeNetOutputs(logits, aux2, aux1)


def drop_heads(model: GoogLeNet, *, weights: WeightsEnum | None = None, aux_logits: bool | None = None) -> None:
    """Remove the auxiliary heads after loading published weights, unless the caller asked for them."""
    if weights is not None and not aux_logits:
        model.aux1 = model.aux2 = None


def following(weights: WeightsEnum | None, transform_input: bool | None) -> dict[str, bool]:
    """Return the constructor options of `GoogLeNet` and `Inception3` that depend on the weights.

    Args:
        weights: the weights that will be loaded. If given, the custom initialization, which takes seconds, is skipped.
        transform_input: None to enable the input transform only if `weights` is given.
    """
    published = weights is not None
    options = {"transform_input": published if transform_input is None else transform_input}
    return options | {"init_weights": False} if published else options


@register_model(weights=GoogLeNet_Weights, finish=(load_published, drop_heads))
def googlenet(
    *,
    weights: WeightsEnum | None = None,
    aux_logits: bool | None = None,
    transform_input: bool | None = None,
    **kwargs: Any,
) -> GoogLeNet:
    """Build GoogLeNet (13.0 M parameters, of which the auxiliary heads have 6.4 M).

    Args:
        aux_logits: whether the model has auxiliary heads. The published weights for these heads are untrained, so None
            includes them only if `weights` is None.
        transform_input: convert ImageNet-normalized input to the range [-1, 1]. None enables this only with published
            weights, which require it.
        **kwargs: options of `GoogLeNet`: `num_classes`, `init_weights`, `dropout` and `dropout_aux`.
    """
    # The published state dict includes the auxiliary heads, so build them whenever weights are loaded. `drop_heads`
    # removes them afterward unless the caller asked for them.
    heads = weights is not None or aux_logits is not False
    return GoogLeNet(aux_logits=heads, **(kwargs | following(weights, transform_input)))
