"""Makes Python load Zoofleet from PYTHONPATH although another tree is installed as editable."""

import sys

sys.meta_path[:] = [finder for finder in sys.meta_path if not type(finder).__module__.startswith("_editable_")]
