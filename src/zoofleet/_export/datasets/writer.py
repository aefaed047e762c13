"""Adds images and labels to a dataset. It never replaces or removes an image or a label."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from zoofleet._catalog.labels import labels_of
from zoofleet._evaluate.files import listed
from zoofleet._export.datasets.classes import ModelClasses
from zoofleet._export.datasets.images import image_of, stored_bytes
from zoofleet._export.datasets.layout import shape_name
from zoofleet._export.datasets.layouts import LAYOUTS
from zoofleet._export.datasets.origins import Origin, Origins
from zoofleet._export.datasets.placement import Placement
from zoofleet._export.destination import Destination
from zoofleet._formats import Format
from zoofleet._outputs.delta.log_copy import Opener
from zoofleet._outputs.flat_table import Records
from zoofleet._outputs.input_rows import key_of
from zoofleet._outputs.result_file import replace_file
from zoofleet._portable import locked
from zoofleet._terminal.console import counted
from zoofleet.errors import FailedPreconditionError, MediaNotFoundError, UsageError, ZoofleetError


@dataclass(slots=True)
class Summary:
    """What adding to a dataset did.

    Attributes:
        image_count: the number of images in the dataset.
        labelled_count: the number of images that this run has labelled.
        failures: the item and the reason for each successful result that is not in the dataset.
        notes, warnings: messages for the user.
    """

    image_count: int = 0
    labelled_count: int = 0
    failures: list[tuple[str, str]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class DatasetWriter:
    """Adds one model's results to a dataset. Creating it only reads and checks the folder.

    Args:
        destination: the dataset's options and its folder, which may already have a dataset from any tool.
        form: the format.
        classes: the model's classes.
        categories: the classes to which the task is limited, if any.

    Raises:
        InvalidArgumentError: the dataset is malformed, or does not fit the format, the model or the options.
        FailedPreconditionError: a package is not installed, or the folder's list of origins is damaged.
    """

    def __init__(
        self, destination: Destination, form: Format, classes: ModelClasses, categories: Sequence[str] = ()
    ) -> None:
        self._destination, self._folder = destination, destination.folder
        self._form, self._classes, self._categories = form, classes, categories
        self._read()

    def _read(self) -> None:
        earlier, self._summary = Origins.read(self._folder), Summary()
        if earlier.form not in (None, self._form):
            raise UsageError(
                f"{self._folder} has a dataset in the format {earlier.form}; write {self._form} to another folder"
            )
        self._layout = layout = LAYOUTS[self._form](self._folder, self._classes)
        self._placement = Placement(self._folder, layout, earlier.images)
        present, share = self._placement.present, self._destination.validation_share
        if not (present or layout.names or any(map(layout.has_label, earlier.images))):
            earlier = Origins()  # `rm -r dataset/*` leaves the hidden file
            self._placement = Placement(self._folder, layout, {})
        self._match_classes(earlier)
        own = shape_name(len(self._classes.keypoint_names), has_masks=self._classes.has_masks)
        if (shapes := layout.shapes(sorted(present))) and own not in shapes:
            raise UsageError(
                f"the labels in {self._folder} have {listed(sorted(shapes))}, but the model gives {own}; choose "
                "another folder"
            )
        can_split = "val" in layout.splits or not (present or layout.is_declared)
        if share and not can_split:
            raise UsageError(
                f"--validation-share is {share}, but {self._folder} has no folder of validation images, and its images "
                "are never moved; choose a new folder, or omit the option"
            )
        self._share = earlier.validation_share * can_split if share is None else share

    def _match_classes(self, earlier: Origins) -> None:
        layout, chosen = self._layout, self._destination.dataset_classes
        labels_of([*chosen, *self._categories], self._classes.names, "the model")
        if self._categories and (excluded := [name for name in chosen if name not in self._categories]):
            raise UsageError(f"--dataset-class has {listed(excluded)}, which --category excludes; omit --category")
        names, has_labels = layout.names, any(map(layout.has_label, [*self._placement.present, *earlier.images]))
        if not names and has_labels and earlier.classes:
            names = earlier.names or layout.new_names(earlier.classes)
        if not names and has_labels:
            layout.warnings.append(f"{self._folder} had labels but no class list; check that {layout.index} fits them")
        if not names and self._categories and not chosen:
            self._summary.notes.append(
                "The dataset lists all of the model's classes. To list only some, create it with --dataset-class "
                "instead of --category."
            )
        layout.use_classes(names or layout.new_names(self._classes, chosen), chosen or self._categories)

    def check_inputs(self, paths: Iterable[Path]) -> None:
        """Raise UsageError if one of these `real_path` values needs a copy, and the dataset has no folder for it."""
        if self._layout.obstacle and not all(map(self._placement.name_in_place, paths)):
            raise UsageError(self._layout.obstacle)

    def write(self, records: Records, root: str, opener: Opener) -> Summary:
        """Add the images and labels that the dataset lacks, and return what was done.

        Args:
            records: the successful results. The first one of an image counts.
            root: a folder that the images' paths mirror, if it contains them all. Empty for their common folder.
            opener: opens the files that the results name, such as label maps.

        Raises:
            FailedPreconditionError: another run is writing the dataset.
            OSError: a file cannot be written.
        """
        self._folder.mkdir(parents=True, exist_ok=True)
        with suppress(BlockingIOError), locked(self._folder / ".dataset.lock", wait=False):
            self._read()  # another run may have added to it before the lock was taken
            self._add(records, root, opener)
            return self._summary
        raise FailedPreconditionError(f"another run is writing {self._folder}; wait for it")

    def _add(self, records: Records, root: str, opener: Opener) -> None:
        layout, placement, summary = self._layout, self._placement, self._summary
        inputs, known = self._inputs(records), set(placement.origins)
        self.check_inputs(Path(each.original) for each in inputs.values())
        names = placement.place([inputs[source] for source in sorted(inputs)], root, self._share)
        tasks, origins = {name: inputs[source].task for source, name in names.items()}, placement.origins
        kept = set(filter(layout.has_label, tasks))
        for name in tasks.keys() - (kept & known):
            origins[name] = replace(origins[name], task="" if name in kept else tasks[name])
        restored = known & tasks.keys() - placement.present
        # The splits and origins are stored first, so that the run after a killed one chooses the same names.
        for folder in () if layout.is_declared else layout.splits.values():
            (self._folder / folder).mkdir(parents=True, exist_ok=True)
        Origins(self._form, self._classes, layout.names, self._share, origins).write(self._folder)
        for record in records():
            if not (name := names.pop(key_of(record), "")):
                continue
            try:
                if not (target := self._folder / name).exists():
                    replace_file(target, stored_bytes(Path(origins[name].original), target.suffix))
                placement.present.add(name)
                if not layout.has_label(name):
                    layout.add(name, record, opener)
                    summary.labelled_count += 1
            except ZoofleetError as error:
                summary.failures.append((record["item"], str(error)))
        if tasks:
            layout.finish(tasks)
        self._summarize(kept, {name for name in kept if origins[name].task not in ("", tasks[name])}, restored)

    def _inputs(self, records: Records) -> dict[str, Origin]:
        found: dict[str, Origin] = {}
        for record in records():
            key = key_of(record)
            try:
                origin = self._placement.origin_of(key, image_of(record))
                found.setdefault(key, replace(origin, task=record.get("task_digest") or ""))
            except (ZoofleetError, OSError) as error:
                if not (isinstance(error, MediaNotFoundError) and self._placement.is_labelled(key)):
                    self._summary.failures.append((record["item"], str(error)))
        return found

    def _summarize(self, kept: set[str], of_others: set[str], restored: set[str]) -> None:
        layout, placement, summary = self._layout, self._placement, self._summary
        summary.image_count = len(placement.present)
        if kept:
            summary.notes.append(
                f"Kept the existing labels of {counted(len(kept), 'image')}. To label an image again, "
                f"{layout.relabelling}."
            )
        unlabelled = [name for name in placement.present & placement.origins.keys() if not layout.has_label(name)]
        for images, message in (
            (of_others, "the labels of {} are from another model or other options, and stay as they are: {}"),
            (placement.changed, "the inputs of {} have changed; the earlier versions stay, and the new ones are {}"),
            (placement.outdated, "the files of {} have changed since they were labelled, and keep their labels: {}"),
            (restored, "copied {} missing from the dataset: {}; to keep an image out, remove it from the inputs"),
            (unlabelled, "the dataset has {} without a label: {}; to label them, pass these files as the inputs"),
        ):
            if images:
                paths = (self._folder / name for name in sorted(images))
                summary.warnings.append(message.format(counted(len(images), "image"), listed(paths)))
        if layout.left_out:
            objects = counted(layout.left_out, "object")
            summary.warnings.append(f"the dataset leaves out {objects} with an empty box or mask, or of the class N/A")
        if layout.unlisted and not self._destination.dataset_classes:
            summary.warnings.append(
                f"the dataset leaves out {counted(layout.unlisted.total(), 'object')} of classes that {layout.index} "
                f"lacks: {listed(sorted(layout.unlisted))}"
            )
        summary.warnings += layout.warnings
