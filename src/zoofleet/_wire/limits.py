"""Limits that client, scheduler and worker must agree on; settings of each alone stand in its own room."""

from __future__ import annotations

from typing import Final

from zoofleet.errors import ItemTooLargeError

MAX_TASKS: Final = 8
"""Most tasks of a job or a video."""

MAX_TILES: Final = 4096
"""Maximum tiles of one image."""

MAX_CROPS: Final = 1000
"""Maximum crops of one image."""

MAX_ITEM_ID_BYTES: Final = 256
"""Most bytes of an item's id in UTF-8."""

PART_BYTES: Final = 2 * 1024 * 1024
"""Most bytes of `data` in one `Part`. Messages up to this size travel whole, since gRPC's limit is 4 MiB a message."""

BATCH_ITEMS: Final = 256
"""Most items or results in one message, which `PART_BYTES` bounds too. It bounds how long a server looks at one."""

BATCHES_KEY: Final = "zoofleet-batches"
"""The key of the initial metadata by which a server of `CreateJob` says that it takes batches."""

DEFAULT_MAX_ITEM_BYTES: Final = 128 * 1024 * 1024
"""Default size limit of an encoded item in the scheduler and the worker. It admits 200-megapixel JPEGs."""

MAX_TENSOR_BYTES: Final = 16 * 1024 * 1024
"""Maximum size of the output tensors of one image."""

MAX_RESULT_BYTES: Final = 512 * 1024 * 1024
"""Most bytes of a result that a client joins from parts. A float16 flow takes 4 bytes a pixel: 134 megapixels."""

STREAM_WINDOW: Final = 64
"""Most items of one stream that a sender has on the way to a worker, unanswered."""

STREAM_WINDOW_BYTES: Final = 64 * 1024 * 1024
"""Most bytes of items that a sender has on the way in one stream, unanswered; one item always may be."""

MAX_INFERENCE_BYTES: Final = 64 * 1024 * 1024
"""Most bytes of a request of the Open Inference Protocol, which has a whole batch in one message."""

MAX_INFERENCE_RESULT_BYTES: Final = 256 * 1024 * 1024
"""Most bytes of the results of one such request."""

SEGMENT_FRAMES: Final = 256
"""Frames that a segment of a long video has at most, unless its client cuts it otherwise. Schedulers take a segment for
so many plain items."""

SEGMENT_RESULT_BYTES: Final = 128 * 1024 * 1024
"""Most bytes of a task's results for one segment, which travel as one."""

SEGMENT_ID_BYTES: Final = 32
"""Bytes of a segment's item id that the positions of its frames take, behind the video's name."""


def item_too_large(size: int, limit: int) -> ItemTooLargeError:
    """Return the error for an item of `size` bytes that exceeds a server's `max_item_bytes`."""
    return ItemTooLargeError(
        f"the item has {size} bytes, which exceeds the limit of {limit} bytes (scheduler and worker setting "
        "--max-item-bytes or ZOOFLEET_MAX_ITEM_BYTES)"
    )
