"""The status page: the cluster in a browser, live and read-only. What it needs is loaded only where it is served."""

from zoofleet.scheduler.page.server import PageServer
from zoofleet.scheduler.page.views import Views

__all__ = ["PageServer", "Views"]
