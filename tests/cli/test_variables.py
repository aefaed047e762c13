"""Warnings about unknown environment variables."""

import re
from pathlib import Path

from zoofleet._cli.variables import unknown_variable_warnings

ROOT = Path(__file__).parents[2]


def test_a_misspelled_variable_is_named_with_the_nearest_one():
    found = unknown_variable_warnings({"ZOOFLEET_BLOB_URL": "secret", "ZOOFLEET_STATUS_PORT": "9090", "OTHER": ""})
    assert list(found) == [
        "ignoring the unknown variable ZOOFLEET_BLOB_URL; the nearest known one is ZOOFLEET_BLOB_URI",
        "ignoring the unknown variable ZOOFLEET_STATUS_PORT; the nearest known one is ZOOFLEET_STATUS_ADDRESS",
    ]


def test_the_service_links_of_kubernetes_are_accepted():
    links = dict.fromkeys(["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_GRPC", "PORT_80_TCP_ADDR"], "80")
    links |= dict.fromkeys(["PORT", "PORT_80_TCP"], "tcp://10.0.0.1:80")
    for service in ("ZOOFLEET", "ZOOFLEET_REDIS"):
        assert not list(unknown_variable_warnings({f"{service}_{name}": value for name, value in links.items()}))


def test_every_variable_of_the_product_is_known():
    patterns = [f"{folder}/**/*.py" for folder in ("src", "scheduler", "worker", "models")]
    patterns += ["deploy/**/*.yaml", "deploy/**/*.tpl", "deploy/Dockerfile"]
    text = "".join(path.read_text() for pattern in patterns for path in ROOT.glob(pattern))
    assert not list(unknown_variable_warnings(dict.fromkeys(re.findall(r"\bZOOFLEET_\w*[A-Z]\b", text), "")))
