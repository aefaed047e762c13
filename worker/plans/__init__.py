"""The search for the fastest way to run a model within the tolerance of a precision.

On a CPU, a model starts with engines that need no export (`first_plan`), validated on its `first_batch`.

For a search, the worker's `planner` asks the `cache` first. On a miss `search_client` starts `search_process`, which
builds each of the `candidates` (`assembly`) from the `engines`, compares it with eager torch (`deviation`) on drawn
images (`examples`), and times it. `regions` defines the parts of a model that an engine replaces.

A quantized model has no search: `quantization` measures its activation ranges, and `calibrated` builds its one plan.
"""
