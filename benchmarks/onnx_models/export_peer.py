"""Exports one model and saves its library's own results. Runs in the peers' environment.

Usage: export_peer.py NAME FOLDER PHOTO...

Writes FOLDER/NAME/ with the ONNX file, and FOLDER/NAME.npz with arrays named `PHOTO/FIELD`. Models of transformers and
timm are exported as by `zoofleet models export`.
"""

from __future__ import annotations

import os
import site
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps

HUB = {
    "detr": "facebook/detr-resnet-50",
    "dinov2": "facebook/dinov2-small",
    "vit": "google/vit-base-patch16-224",
    "resnet18": "timm/resnet18.a1_in1k",
}
SMALL_DETR = {"shortest_edge": 384, "longest_edge": 640}
FULL_SIZE_PHOTOS = 2
BOXES_PER_PHOTO = 40
"""Anchors of a random YOLO that score above 0.25 in an average photo."""

Results = Iterator[tuple[str, dict[str, Any]]]


def export(name: str, folder: Path) -> None:
    site.addsitedir(os.environ["BENCH_SITE_PACKAGES"])  # after the peers' own packages
    from zoofleet._model_files.export import export_model

    export_model(HUB[name], folder)


def rgb(photo: Path) -> Image.Image:
    return ImageOps.exif_transpose(Image.open(photo)).convert("RGB")


def from_transformers(name: str, folder: Path, photos: list[Path]) -> Results:
    import transformers

    export(name, folder)
    architecture = transformers.AutoConfig.from_pretrained(HUB[name]).architectures[0]
    model = getattr(transformers, architecture).from_pretrained(HUB[name])
    processor = transformers.AutoImageProcessor.from_pretrained(HUB[name])

    def detect(image: Image.Image, **options: Any) -> dict[str, Any]:
        outputs = model(**processor(image, return_tensors="pt", **options))
        return processor.post_process_object_detection(outputs, 0.25, [image.size[::-1]])[0]

    torch.set_grad_enabled(False)
    for index, photo in enumerate(photos):
        if name == "detr":
            yield photo.name, detect(rgb(photo), size=SMALL_DETR)
            if index < FULL_SIZE_PHOTOS:
                yield f"full-size/{photo.name}", detect(rgb(photo))
        elif name == "dinov2":
            yield photo.name, {"embedding": model(**processor(rgb(photo), return_tensors="pt")).pooler_output[0]}
        else:
            yield photo.name, {"scores": model(**processor(rgb(photo), return_tensors="pt")).logits[0].softmax(0)}


def from_timm(name: str, folder: Path, photos: list[Path]) -> Results:
    import timm

    export(name, folder)
    model = timm.create_model(f"hf-hub:{HUB[name]}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    torch.set_grad_enabled(False)
    for photo in photos:
        features = model.forward_features(transform(rgb(photo))[None])
        embedding = model.forward_head(features, pre_logits=True)[0]
        yield photo.name, {"scores": model.forward_head(features)[0].softmax(0), "embedding": embedding}


def randomize(model: torch.nn.Module, photos: list[Path], side: int) -> None:
    """Make an untrained YOLO respond to its input: as initialized, its activations vanish and it detects nothing."""
    pixels = np.stack([np.asarray(ImageOps.pad(rgb(photo), (side, side), color=(114,) * 3)) for photo in photos[:4]])
    batch = torch.from_numpy(pixels).permute(0, 3, 1, 2) / 255
    for module in model.modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1.0
            module.bias.fill_(1.0)  # closer to linear, so that rounding errors do not grow from layer to layer
            module.weight.fill_(0.5)
    head = model.model[-1]
    scorers = [branch[-1] for name in ("cv3", "one2one_cv3") for branch in getattr(head, name, None) or ()]
    logits = {}
    hooks = [each.register_forward_hook(lambda module, _, output: logits.update({module: output})) for each in scorers]
    model.train()(batch)
    model.eval()
    for hook in hooks:
        hook.remove()
    for scorer, output in logits.items():
        centered = (output - output.mean((0, 2, 3), keepdim=True)).amax(1).flatten() * 5
        cutoff = centered.topk(BOXES_PER_PHOTO * len(batch) // 3).values[-1]
        scorer.bias.copy_((scorer.bias - output.mean((0, 2, 3))) * 5 - cutoff + torch.tensor(0.25).logit())
        scorer.weight.mul_(5)


def from_ultralytics(name: str, folder: Path, photos: list[Path]) -> Results:
    import ultralytics

    torch.manual_seed(0)
    architecture = name.removesuffix("-nms").removesuffix("-end2end")
    model = ultralytics.YOLO(f"{architecture}.yaml")
    side = 224 if model.task == "classify" else 640
    with torch.no_grad():
        randomize(model.model, photos, side)
    model.save(folder / "best.pt")
    options = {"nms": True} if name.endswith("-nms") else {"nms": False} if name.endswith("-end2end") else {}
    exported = ultralytics.YOLO(folder / "best.pt").export(format="onnx", imgsz=side, **options)
    (folder / "best.pt").unlink()
    model = ultralytics.YOLO(exported, task=model.task)
    for photo in photos:
        (result,) = model.predict(photo, retina_masks=True, rect=False, verbose=False)
        if result.probs is not None:
            yield photo.name, {"scores": result.probs.data}
        elif result.boxes is not None:
            fields = {"boxes": result.boxes.xyxy, "scores": result.boxes.conf, "labels": result.boxes.cls}
            fields |= {"masks": result.masks.data.bool()} if result.masks is not None else {}
            fields |= {"keypoints": result.keypoints.data} if result.keypoints is not None else {}
            yield photo.name, fields


def main() -> None:
    name, root, *photos = sys.argv[1:]
    (folder := Path(root, name)).mkdir(parents=True, exist_ok=True)
    library = from_ultralytics if name not in HUB else from_timm if name == "resnet18" else from_transformers
    results = library(name, folder, [Path(photo) for photo in photos])
    arrays = {f"{photo}/{field}": value.numpy() for photo, fields in results for field, value in fields.items()}
    np.savez_compressed(Path(root, f"{name}.npz"), **arrays)


if __name__ == "__main__":
    main()
