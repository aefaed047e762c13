"""Marks that tests of several folders share."""

import pytest

reads_incomplete = pytest.mark.filterwarnings("ignore::zoofleet.errors.IncompleteWarning")
"""For a test that ends a job early on purpose, and checks its state or rows itself."""
