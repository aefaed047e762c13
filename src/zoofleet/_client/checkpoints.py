"""Makes a checkpoint available as a local file: from a path, a URL, a bucket, or the Hugging Face Hub.

The client downloads with its user's own credentials, so the cluster needs no access to the source.
"""

from __future__ import annotations

import json
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from zoofleet import _catalog
from zoofleet._catalog import download
from zoofleet._catalog.custom import Preprocessing
from zoofleet._client.label_files import Labels, read_labels
from zoofleet._serving.storage.schemes import bucket_options
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, NotFoundError, WeightsUnavailableError

__all__ = ["Checkpoint", "fetch_checkpoint"]

_HUB: Final = re.compile(r"hf://(?P<repo>[\w.-]+/[\w.-]+)(?:@(?P<revision>[^/]+))?(?:/(?P<file>.*))?")
_HUB_FILES: Final = ("model.safetensors", "pytorch_model.bin")
_SUFFIXES: Final = (".safetensors", ".pth", ".pt", ".ckpt", ".bin")
_BUCKET_EXTRAS: Final = {"s3": "s3", "gs": "gcs", "az": "azure"}


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A local file, with the preprocessing and labels that its source describes."""

    path: Path
    preprocessing: Preprocessing = field(default_factory=Preprocessing)
    labels: Labels = field(default_factory=Labels)


def fetch_checkpoint(source: str | os.PathLike[str], folder: Path, report: download.Report) -> Checkpoint:
    """Return a checkpoint, after downloading it if necessary. Blocks.

    Args:
        source: a path, or a `file`, `http`, `https`, `s3`, `gs`, `az` or `hf` URI.
        folder: a temporary folder for the download.
        report: called with the progress of an HTTP download.

    Raises:
        NotFoundError: there is no such file.
        WeightsUnavailableError: the download failed.
        InvalidArgumentError: the URI is not accepted.
        FailedPreconditionError: the package for its scheme is not installed.
    """
    text = os.fspath(source)
    scheme = text.partition("://")[0] if "://" in text else ""
    if scheme == "hf":
        return _from_hub(text)
    if scheme in ("http", "https"):
        if download.file_name(text) in ("", ".", ".."):
            raise InvalidArgumentError(f"{text[:200]!r} is not a file path", "source")
        return Checkpoint(download.fetch(text, folder, check_hash=False, report=report, use_mirror=False))
    if scheme in _BUCKET_EXTRAS:
        return Checkpoint(_from_bucket(text, scheme, folder / "checkpoint"))
    if scheme not in ("", "file"):
        raise InvalidArgumentError(
            f"source has the scheme {scheme[:20]!r}; accepted: a path, file, http, https, s3, gs, az or hf", "source"
        )
    path = Path(unquote(urlsplit(text).path) if scheme else text).expanduser()
    if not path.is_file():
        raise NotFoundError(f"there is no checkpoint file at {path}")
    return Checkpoint(path)


def _from_bucket(uri: str, scheme: str, path: Path) -> Path:
    try:
        import fsspec

        fsspec.filesystem(scheme, **bucket_options(scheme)).get_file(uri, str(path))
    except ImportError:
        raise FailedPreconditionError(f"{scheme}:// needs pip install '.[{_BUCKET_EXTRAS[scheme]}]'") from None
    except FileNotFoundError:
        raise NotFoundError(f"there is no checkpoint file at {uri[:200]}") from None
    except Exception as error:  # noqa: BLE001 - these libraries share no error class
        raise WeightsUnavailableError(f"cannot download {uri[:200]}: {error!s:.300}") from None
    return path


def _from_hub(uri: str) -> Checkpoint:
    match = _HUB.fullmatch(uri)
    if match is None:
        raise InvalidArgumentError(f"source is {uri[:200]!r}; accepted: hf://OWNER/REPO[@REVISION][/FILE]", "source")
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    try:
        import huggingface_hub
        from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError
    except ImportError:
        raise FailedPreconditionError("hf:// needs huggingface_hub: pip install '.[huggingface]'") from None
    repo, revision = match["repo"], match["revision"]
    failures: list[Exception] = []

    def fetch(name: str) -> Path | None:
        try:
            return Path(huggingface_hub.hf_hub_download(repo, name, revision=revision))
        except (EntryNotFoundError, LocalEntryNotFoundError) as error:
            failures.append(error)
            return None

    try:
        path = next(filter(None, map(fetch, [match["file"]] if match["file"] else _HUB_FILES)), None)
        if path is None and not match["file"]:
            files = [
                name for name in huggingface_hub.list_repo_files(repo, revision=revision) if name.endswith(_SUFFIXES)
            ]
            if len(files) != 1:
                raise LookupError(f"it has the checkpoints {files[:10]}; name one as hf://{repo}/FILE")
            path = fetch(files[0])
        if path is None:
            raise failures[-1]
        config = fetch("config.json")
    except Exception as error:  # noqa: BLE001 - the errors of the hub and of its HTTP client share no class
        raise WeightsUnavailableError(f"cannot download {uri[:200]}: {' '.join(str(error).split()):.400}") from None
    try:
        return _described(path, repo, json.loads(config.read_bytes())) if config else Checkpoint(path)
    except (AttributeError, LookupError, TypeError, ValueError, ZeroDivisionError) as error:
        raise InvalidArgumentError(f"cannot read the config.json of {repo}: {error!r:.200}", "source") from None


def _described(path: Path, repo: str, config: dict[str, Any]) -> Checkpoint:
    """Return a checkpoint with what timm's `config.json` says about it."""
    timm = config.get("pretrained_cfg")
    if timm is None:
        return Checkpoint(path)
    size = timm["input_size"][-1]
    preprocessing = Preprocessing(
        input_size=size,
        resize_size=int(size / timm.get("crop_pct", 0.875)),
        mean=tuple(timm["mean"]),
        std=tuple(timm["std"]),
        interpolation=timm.get("interpolation", "bicubic"),
    )
    labels = Labels()
    if config.get("label_names"):
        labels = read_labels(config["label_names"])
    elif repo.startswith("timm/") and "in1k" in repo.rpartition(".")[2] and config.get("num_classes") == 1000:
        # Only timm's own repositories: a fine-tuned copy keeps the tag of the model that it began with.
        labels = Labels(_catalog.category_lists()["imagenet"])
    return Checkpoint(path, preprocessing, labels)
