"""The status page: the cluster in a browser, live and read-only. What it needs is loaded only where it is served."""

from zoofleet.scheduler.monitoring.page.server import PageServer
from zoofleet.scheduler.monitoring.page.views import Views

__all__ = ["PageServer", "Views"]
