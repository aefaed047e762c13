"""Task queues on Redis that `make bench-queue` measures Zoofleet beside: a file for each, with its worker's task.

They run in an environment of their own (`requirements.txt`), and so import nothing of Zoofleet.
"""
