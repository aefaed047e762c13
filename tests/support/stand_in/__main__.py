"""Runs a module on the stand-in: `python -m tests.support.stand_in MODULE [ARGUMENT...]`."""

import runpy
import sys

from tests.support.stand_in import installed

del sys.argv[0]
with installed():
    runpy.run_module(sys.argv[0], run_name="__main__")
