"""torchvision's models and transforms, in channels-last, for the DataLoader loop, Ray Data and Daft."""

from __future__ import annotations

import io
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import torch
from benchmarks.headline.protocol import DETECTOR, EMPTY, Record
from PIL import Image
from torch import Tensor, nn
from torchvision.models import get_model, get_model_weights  # noqa: TID251 - the peers do not run our code


class Empty(nn.Module):
    def forward(self, batch: Tensor) -> Tensor:
        return batch.new_zeros(len(batch), 1000)


class Model:
    """The model that a weights file is named after."""

    def __init__(self, weights: Path) -> None:
        name = weights.stem
        self.detects = name == DETECTOR
        self.batch_size = 1 if self.detects else 8  # larger batches are no faster on a CPU
        self.transform = get_model_weights("resnet50" if name == EMPTY else name).DEFAULT.transforms()
        self.module: nn.Module = Empty()
        self._layout = torch.contiguous_format
        if name != EMPTY:
            self.module = get_model(name, **({"weights_backbone": None} if self.detects else {}))
            self.module.load_state_dict(torch.load(weights))
            self._layout = torch.channels_last
        self.module.eval().to(memory_format=self._layout)

    def prepare(self, file: Path | io.BytesIO) -> Tensor:
        return self.transform(Image.open(file).convert("RGB"))

    @torch.inference_mode()
    def predict(self, batch: Tensor) -> list[Record]:
        if self.detects:
            return [{key: value.tolist() for key, value in found.items()} for found in self.module(list(batch))]
        scores, labels = self.module(batch.contiguous(memory_format=self._layout)).softmax(1).topk(5)
        return [{"labels": a, "scores": b} for a, b in zip(labels.tolist(), scores.tolist(), strict=True)]

    def predict_encoded(self, photos: Sequence[bytes]) -> list[Record]:
        """Decode and predict on one thread, for engines that run a call on each core."""
        torch.set_num_threads(1)
        records = []
        for start in range(0, len(photos), self.batch_size):
            batch = [self.prepare(io.BytesIO(photo)) for photo in photos[start : start + self.batch_size]]
            records += self.predict(torch.stack(batch))
        return records


load = lru_cache(maxsize=1)(Model)
