"""A home that is read-only or has no locks gives an error that names the folder and its variable."""

import errno
import fcntl
import os
import re
from pathlib import Path

import pytest

from zoofleet import ZoofleetError, local_cluster
from zoofleet._catalog.download import fetch
from zoofleet._local import conda_forge, data_dir
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.plans.cache import PlanCache
from zoofleet.worker.runtime.cache.weights_cache import WeightsCache

USES = {
    "local_cluster": ("ZOOFLEET_DATA_DIR", local_cluster),
    "up": ("ZOOFLEET_DATA_DIR", lambda: data_dir.locked(data_dir.default_data_dir())),
    "redis": ("XDG_CACHE_HOME", lambda: conda_forge.program("redis-server", "redis-server=8")),
    "weights": ("TORCH_HOME", lambda: fetch("file:///absent/model.pth", check_hash=False)),
    "plans": ("ZOOFLEET_PLAN_CACHE", lambda: PlanCache(None).lock({}, lambda: False)),
    "added models": ("ZOOFLEET_WEIGHTS_CACHE", lambda: WeightsCache(WorkerConfig()).staging()),
}
FAULTS = {
    "Permission denied": (Path, "mkdir", errno.EACCES),  # modes do not stop root
    "does not support locks": (fcntl, "flock", errno.ENOSYS),
}


@pytest.mark.parametrize(
    ("use", "reason"),
    [(use, reason) for use in USES for reason in FAULTS if use != "added models" or "locks" not in reason],
)
def test_the_error_names_the_folder_and_the_variable(use, reason, tmp_path, monkeypatch):
    variable, start = USES[use]
    owner, function, number = FAULTS[reason]

    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("ZOOFLEET_DATA_DIR", "XDG_DATA_HOME", "XDG_CACHE_HOME", "TORCH_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(owner, function, fail)
    with pytest.raises(ZoofleetError, match=f"{re.escape(str(tmp_path))}/.*{reason}.*set {variable} "), start():
        pass
