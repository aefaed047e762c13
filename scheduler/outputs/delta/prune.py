"""Finds the rows whose items are gone, for `Output.prune`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

import numpy as np
from pyarrow import compute as pc

from zoofleet._formats.delta_log import MANIFEST, Snapshot
from zoofleet._formats.identity import model_name_of
from zoofleet._serving.storage.storage import Storage
from zoofleet._serving.storage.uris import filters, split_pattern
from zoofleet._wire.sources import folder_uri, uri_name
from zoofleet.errors import NotFoundError, ZoofleetError
from zoofleet.scheduler.outputs.delta.rows import KEY_COLUMNS, item_parts, keys_in, mask_of, of_models
from zoofleet.scheduler.outputs.names import HashSet, Inventory, hashed
from zoofleet.v1 import jobs_pb2


class Pruner:
    """Compares a table with all that a job names.

    Args:
        spec: the job's spec.
        inventory: its items, from a complete listing.
        inputs: the files that its manifest may name.
    """

    def __init__(self, spec: jobs_pb2.Job, inventory: Inventory, inputs: Storage) -> None:
        self._spec = spec
        self._named = inventory.to_set()
        self._inputs = inputs
        scopes = list(spec.output.prune_scope)
        self._manifest = "" if scopes else uri_name(spec.manifest_uri)
        self._is_listing = bool(scopes) or _is_listing(spec.manifest_uri)
        if self._is_listing and not scopes:
            root, pattern = split_pattern(spec.manifest_uri)
            scopes = [(folder_uri(inputs.real_path(root)) if root.startswith("file:") else root) + pattern]
        self._scopes = [_matcher(scope) for scope in scopes]

    def gone(self, snapshot: Snapshot) -> HashSet:
        """Return the item parts of the keys whose rows are to be removed, for all models.

        Only rows of the job's own models are compared, because other models may take other files or pairs of them.
        """
        batches = (batch for file in snapshot.files for batch in snapshot.batches(file, KEY_COLUMNS))
        return HashSet(map(self._gone_in, batches))

    def _gone_in(self, rows: Any) -> Any:
        items = item_parts(keys_in(rows))
        own = of_models(rows, map(model_name_of, self._spec.tasks)) & mask_of(rows["source"].is_valid())
        own &= mask_of(rows["video"].is_valid()) == self._spec.tasks[0].HasField("video")
        places = np.flatnonzero(own & ~self._named.has(items))
        sources = rows["source"].take(places).to_pylist()
        is_named = self._named.has(np.array(list(map(hashed, sources)), items.dtype))
        is_listed = mask_of(pc.equal(rows[MANIFEST], self._manifest))[places] & bool(self._manifest)
        is_gone = [
            (listed or (not named and self._is_in_scope(source))) and not self._may_exist(source)
            for source, named, listed in zip(sources, is_named, is_listed, strict=True)
        ]
        return items[places[np.array(is_gone, np.bool_)]]

    def _is_in_scope(self, source: str) -> bool:
        return any(matches(source) for matches in self._scopes)

    def _may_exist(self, source: str) -> bool:
        """Return whether a local file that a listing lacks is still there, as in a folder that cannot be read."""
        if not (self._spec.manifest_uri and self._is_listing and source.startswith("file:")):
            return False
        try:
            self._inputs.open(source).close()
        except ZoofleetError as error:
            return not isinstance(error, NotFoundError)
        return True


def _is_listing(uri: str) -> bool:
    return not uri.startswith("http") and (uri.endswith("/") or bool(split_pattern(uri)[1]))


def _matcher(scope: str) -> Callable[[str], bool]:
    """Return what says whether a listing of a folder or pattern would have a source if it existed."""
    root, pattern = split_pattern(scope)
    decoded: Callable[[str], str] = unquote if scope.startswith("file:") else str
    is_listed, _ = filters(decoded(pattern))

    def matches(source: str) -> bool:
        path = source[len(root) :]
        # Listings have neither hidden files nor the members of shards.
        is_plain = "/." not in f"/{path}" and not any(mark in path.lower() for mark in (".tar/", ".tar.", ".tgz/"))
        is_plain &= ".parquet/" not in path.lower() and "#" not in path
        return source.startswith(root) and is_plain and bool(is_listed(decoded(path)))

    return matches
