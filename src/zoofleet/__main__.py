"""`python -m zoofleet` is the command `zoofleet`."""

import os
import sys

from zoofleet import _launcher

if __name__ == "__main__":
    sys.path[:] = _launcher.import_path().split(os.pathsep)  # without the current folder, which `-m` adds
    from zoofleet._cli import app

    app()
