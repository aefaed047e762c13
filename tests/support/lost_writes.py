"""Makes a real Redis lose its latest writes, as a power failure or a failover does."""

import contextlib
import os
import signal


def log_end(redis):
    """Return the append-only file of a `RedisServer`, and its present size."""
    log = max(redis._data_dir.glob("appendonlydir/*.incr.aof"), key=lambda path: int(path.name.split(".")[-3]))
    return log, log.stat().st_size


def cut_back(redis, end):
    """Kill Redis, remove the writes since `log_end` returned `end`, and start it again."""
    os.kill(redis.pid, signal.SIGKILL)
    redis._process.wait()
    if log_end(redis)[0] == end[0]:  # otherwise Redis has rewritten its log meanwhile
        os.truncate(*end)
    redis.start()


@contextlib.contextmanager
def lost_writes(redis):
    """Lose all writes of the block. Leaving it blocks until Redis is back."""
    end = log_end(redis)
    yield
    cut_back(redis, end)
