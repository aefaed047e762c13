"""Metrics, the watchdog and the status page."""
