"""Jobs for tests that call a scheduler's readers and tables without Redis."""

from zoofleet import Classify
from zoofleet._wire.kinds import resolve
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import jobs_pb2

TASK = resolve(Classify("resnet18@random").to_proto())[0]


def job_record(number=1, state=jobs_pb2.Job.STATE_SUCCEEDED, **spec):
    """Return a job without items. Jobs with higher numbers are newer."""
    fields = dict.fromkeys(("items", "results", "committed", "errors", "start", "end", "expire"), 0)
    fields |= dict.fromkeys(("left", "error", "expanding", "base", "tail", "last", "hindrance", "paused"))
    return JobRecord(f"{number:032x}", jobs_pb2.Job(tasks=[TASK], **spec), state, create=number, **fields)
