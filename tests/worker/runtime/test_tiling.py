"""Tile grids, and merging across seams with an ideal detector that reports the visible part of each object."""

import numpy as np
import pytest

from zoofleet import Detections
from zoofleet._media import rle
from zoofleet.worker.runtime.images.tiling import Grid, merge

HEIGHT, WIDTH = 230, 300


def disk(x, y, radius):
    rows, columns = np.indices((HEIGHT, WIDTH))
    return np.hypot(columns - x, rows - y) <= radius


def box_of(mask):
    rows, columns = np.nonzero(mask)
    return [columns.min(), rows.min(), columns.max() + 1, rows.max() + 1]


def ends_of(mask):
    rows, columns = np.nonzero(mask)
    return [[columns[0], rows[0]], [columns[-1], rows[-1]]]


def seen(masks, labels, window=(0, 0, WIDTH, HEIGHT), cut_label=None):
    """Keypoints are an object's first and last pixel. Those outside the window are at its edge and score low."""
    x0, y0, x1, y1 = window
    shown = [i for i, mask in enumerate(masks) if mask[y0:y1, x0:x1].any()]
    parts = [masks[i][y0:y1, x0:x1] for i in shown]
    ends = np.reshape([ends_of(masks[i]) for i in shown], (-1, 2, 2)) - (x0, y0)
    clipped = ends.clip(0, (x1 - x0, y1 - y0))
    found = [
        cut_label if cut_label and part.sum() < masks[i].sum() else labels[i]
        for i, part in zip(shown, parts, strict=True)
    ]
    return Detections(
        (y1 - y0, x1 - x0),
        np.array([box_of(part) for part in parts], np.float32).reshape(-1, 4),
        np.array([0.9 - i / 100 for i in shown], np.float32),
        np.array(found, np.int64),
        tuple(map(str, found)),
        rles=tuple(map(rle.encode, parts)),
        keypoints=np.concatenate([clipped, np.ones((len(shown), 2, 1))], axis=2).astype(np.float32),
        keypoint_scores=-abs(clipped - ends).sum(axis=2).astype(np.float32),
        keypoint_names=("first", "last"),
    )


def merged(masks, labels, overlap, whole=None, limit=100, **options):
    grid = Grid.over(HEIGHT, WIDTH, 100, overlap)
    tiles = [seen(masks, labels, tile, **options) for tile in grid.tiles]
    return merge(grid, tiles, seen([], []) if whole is None else whole, limit)


def assert_found(found, masks, labels):
    boxes = [box_of(mask) for mask in masks]
    assert found.boxes.tolist() == boxes and found.labels.tolist() == labels
    assert found.rles == tuple(map(rle.encode, masks))
    assert found.keypoints[..., :2].tolist() == [ends_of(mask) for mask in masks]


@pytest.mark.parametrize(("height", "width"), [(6000, 8000), (320, 321), (10, 5000), (576, 577)])
@pytest.mark.parametrize("overlap", [0, 0.2, 0.75])
def test_tiles_are_equal_and_cover_the_image(height, width, overlap):
    grid = Grid.over(height, width, 640 if height > 1000 else 320, overlap)
    assert len({(x1 - x0, y1 - y0) for x0, y0, x1, y1 in grid.tiles}) == 1
    assert grid.tiles[0][:2] == (0, 0) and grid.tiles[-1][2:] == (width, height)
    for starts in (grid.lefts, grid.tops):
        assert all(0 < step <= grid.size * (1 - overlap) for step in np.diff(starts))


@pytest.mark.parametrize("overlap", [0, 0.2, 0.6])
@pytest.mark.parametrize("radius", [6, 25, 90])
def test_an_object_is_found_once_wherever_the_seams_cut_it(overlap, radius):
    for x, y in np.random.default_rng(radius).integers(0, (WIDTH, HEIGHT), (8, 2)):
        mask = disk(x, y, radius)
        assert_found(merged([mask], [1], overlap), [mask], [1])


def test_neighbors_and_objects_within_others_stay_apart():
    masks = [disk(100, 80, 20), disk(100, 110, 20), disk(200, 140, 60), disk(205, 140, 8), disk(100, 80, 20)]
    labels = [1, 1, 1, 1, 2]
    assert_found(merged(masks, labels, 0.2), masks, labels)
    assert_found(merged(masks, labels, 0.2, limit=2), masks[:2], labels[:2])


def test_misclassified_parts_give_way_to_the_complete_object():
    masks = [disk(100, 100, 12), disk(200, 120, 70)]
    assert_found(merged(masks, [1, 2], 0.3, seen(masks, [1, 2]), cut_label=9), masks, [1, 2])


def test_what_only_the_whole_image_shows_is_dropped():
    small, invented = disk(150, 100, 18), disk(150, 110, 100)
    assert_found(merged([small], [1], 0.1, seen([invented], [1])), [small], [1])
    assert_found(merged([], [], 0.1, seen([invented], [1])), [], [])


def test_a_union_of_masks_is_that_of_their_pixels():
    rng = np.random.default_rng(0)
    for density in (0, 0.5, 1):
        for windows in ([(0, 0, 9, 7)], [(0, 0, 4, 7), (3, 2, 9, 7)], [(2, 1, 3, 2), (5, 3, 8, 6)]):
            full, parts = np.zeros((7, 9), bool), []
            for x0, y0, x1, y1 in windows:
                part = rng.random((y1 - y0, x1 - x0)) < density
                full[y0:y1, x0:x1] |= part
                parts.append((rle.encode(part), (x0, y0, x1, y1)))
            assert rle.union(parts, 7, 9) == rle.encode(full)
