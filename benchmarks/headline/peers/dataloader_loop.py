"""A PyTorch loop: a DataLoader with a worker for each core, and the model on all cores."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from benchmarks.headline.peers.torch_model import Model, load
from benchmarks.headline.protocol import CORES, Record, serve_peer
from torch import Tensor
from torch.utils.data import DataLoader, Dataset


class Photos(Dataset[tuple[str, Tensor]]):
    def __init__(self, folder: Path, model: Model) -> None:
        self._paths = sorted(folder.iterdir())
        self._model = model

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> tuple[str, Tensor]:
        return str(self._paths[index]), self._model.prepare(self._paths[index])


def predict(weights: Path, folder: Path) -> Iterator[Record]:
    model = load(weights)
    for paths, batch in DataLoader(Photos(folder, model), batch_size=model.batch_size, num_workers=CORES):
        for path, record in zip(paths, model.predict(batch), strict=True):
            yield {"path": path, **record}


if __name__ == "__main__":
    serve_peer(predict)
