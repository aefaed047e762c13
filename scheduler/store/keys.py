"""Every Redis key: its type, what it holds, and when it ends.

All keys carry the hash tag `{zoofleet}` and so stand in one slot of a Redis Cluster; scripts take it as `KEYS[1]` and
make the names below from it. The Lua scripts in `lua/` write them.

    key                 type    what                                                    ends

    job:{j}             hash    spec (serialized Job), tenant, priority, ttl, state,    at expire_time (by sweep),
                                items, tasks, results, committed, errors, error         DeleteJob
                                (serialized Status), bytes, result_bytes, score,
                                extra_rows and extra_errors (see `count_rows`),
                                archived (results that lie in the blob store),
                                create, start, end, expire, request, model:{t},
                                task:{t}, left:{t} (results of the task to come),
                                paused, deadline, max_error_share, max_item_retries,
                                done_count (items left out before it was published;
                                only with max_error_share),
                                throttled, throttled:reason and throttled:until (see
                                leases/retry.lua),
                                weight (for how many plain items each item is taken,
                                where that is not 1), trace (the context of its
                                trace, as W3C's traceparent; where it has one),
                                latest_error (serialized Status), queued (items that
                                count in `queued`); of a job from a manifest also base
                                (index of the first item kept), skipped and cursor (JSON,
                                see `StagedItem`), findings (JSON, see `Choices`), and until all of it is
                                read expanding, reader (the scheduler that reads it),
                                unread (estimated plain items that it has yet to get),
                                reading and reader_deaths (see reading.lua),
                                tail (SHA-1 of the last item), last (its id), hindrance (serialized
                                Status);
                                access:warnings (JSON, by topic), access:reason,
                                access:successes, access:since and access:last (see
                                unreadable.lua), anchor (see anchors.py);
                                of its output: output:rule (where parts end),
                                output:folder, output:cursor (where the next part
                                begins), output:parts, output:written (results in
                                them), output:wanted (results for which it waits), output:due (when fewer suffice),
                                output:token (of who writes), output:error (Status),
                                output:since (of the first failure), output:end,
                                output:pruned (rows), output:warning (why none),
                                output:replaced (rows),
                                output:notes (warnings, one per line), output:marked
                                (see folder_marks.py);
                                if written results are dropped: output:room (bytes
                                that may still be committed before `paused` becomes
                                `output`), output:dropped (last dropped position),
                                output:kept (bytes written but not dropped yet);
                                of attachments: files:saved and files:dropped (last
                                positions), files:unsaved, files:kept, files:counted
                                and files:quota (bytes; see 17_attachments.lua);
                                with a manifest and an output: mode (items, or for
                                ranges `RangeState.source`), mode:reason;
                                of a job of ranges: ranges:planned (entries of the
                                manifest), ranges:open (unfinished ranges),
                                ranges:items and ranges:shards (estimated items in
                                those, by kind), ranges:notes (JSON, see step.lua),
                                output:staged (results in unpublished parts),
                                output:published (parts that have their names)
    job:{j}:items       hash    item index -> serialized Item, without its id where     job finished, upload expired
                                it is large or the job is from a manifest; or a 0, its
                                bytes, `:` and its file in the blob store; or a 1 and a
                                serialized Range, with open:{index} -> its kind,
                                remaining items and cursor; for ranges of videos,
                                handover:{name} -> its bytes, and awaits:{name} -> the
                                index of the postponed range that needs it
    job:{j}:ids         list    item ids by index                                       with job:{j}, upload expired
    job:{j}:window      list    item ids from the index `base` on, in place of `ids`    with job:{j}
                                for a job from a manifest
    job:{j}:seen        set     item ids, while the upload lasts                        published, upload expired
    job:{j}:done        string  bitmap, bit index x tasks + task: has its result        with job:{j}, upload expired
    job:{j}:results     stream  {n}-0 -> r (serialized Result), or s (serialized        with job:{j}, upload expired
                                google.rpc.Status) and p (task:index), for a job from a
                                manifest with i (item id); n goes on from the field
                                `archived` of job:{j}. An r that starts with a 0
                                refers to all results of a part that a worker has
                                encoded (see `IN_OUTPUT` in job_reader.py)
    job:{j}:segments    zset    files of results in the blob store by last position     with job:{j}
    job:{j}:files       zset    bytes and names of a result's attachments by position   dropped, with job:{j}
    job:{j}:archiving   string  says that results read before it was set are still      PX 10 min
                                there when they are to be taken out
    job:{j}:folder      string  folder of the items' files in the blob store            job finished, upload expired
    job:{j}:progress    string  request id, digests and counts of what an upload has    published, upload expired
    job:{j}:parts       list    what the manifest says of each part of the output       with job:{j}
    job:{j}:entries     set     the job's entries: lane, model and entry                job finished
    job:{j}:parked      zset    the same of a paused job, which no lane has, by score   resumed, job finished
    job:{j}:leases      set     tokens of the job's leases                              job finished
    job:{j}:attempts    hash    task:index -> attempts counted against the item         job finished
    job:{j}:retries     hash    task:index -> how often the item ran again after an     its result, job finished
                                error that may pass
    job:{j}:postponed   zset    task:index by the time at which it may run again        its time, job finished
    request:{r}         hash    job, digest: of the job made with this request_id       with job:{j}

    jobs                zset    all jobs by sequence number                             member with its job
    tenant:{t}:jobs     zset    the same of one tenant                                  member with its job
    tenant:{t}:active   set     unfinished jobs of one tenant                           member when its job finishes
    tenant:{t}:endings  zset    finished jobs of one tenant by expire_time              member with its job
    endings             zset    job:tenant:result_bytes:request by expire_time          member with its job
    deadlines           zset    unfinished jobs by their deadline                       member when its job finishes
    postponed           zset    jobs with postponed items by the first one's time       no item, job finished
    outputs             zset    jobs whose output is not complete, by the time at       output complete, given up
                                which one may look at them; until then, whoever
                                writes holds them
    outputs:folders     hash    folder -> job whose output is being written there       the same
    uploads             zset    jobs being uploaded by the time at which they expire    member when published, expired
    uploads:bytes       hash    job being uploaded -> tenant:bytes:result_bytes         member when published, expired
    expanding           zset    jobs whose manifests are being read by the time until   member when all is read,
                                which a scheduler has them (+ RESERVED)                 its job finishes
    uploads:broken      set     uploads that broke off and are left to their clients    member when taken up, expired
    upload:{r}          string  the job that is being uploaded with this request_id     published, upload expired
    bytes               hash    tenant -> bytes of its items and results; * -> of all   member when 0; * never
    sequence            string  number of the last job                                  never, one number
    token               string  last fencing token                                      never, one number

    lane:{t}:{model}    zset    entries job:task:start:count of a tenant, or of the     empty
                                quarantine (~), by priority, then sequence
    heads:{t}           zset    models of a tenant's lanes by the score of their head   empty
    models              set     models that have lanes, the quarantine's left out       empty
    waiting:{model}     zset    tenants that have a lane of the model by their turn     empty
    turns               hash    tenant that has lanes -> its turn: microseconds of      member with its lanes
                                device time that it was given, in virtual time
    rested              zset    tenants without lanes whose turn is still to come       passed by `virtual`
    virtual             string  turn of the tenant that was served last                 nobody has a turn
    skips               hash    job:task -> how often a loaded model went before it     entry taken, job finished
    queued              hash    tenant -> items that were sent with its unfinished      0
                                jobs
    running             hash    tenant -> leased items without a result                 0
    held_back           set     tenants with as many of them as they may have           one of them is done

    blobs:store         string  name of this Redis's folder in the blob store           never
    blobs:held          hash    items/{folder}, results/{job} -> tenant:bytes of the    member with its job
                                folder in the blob store
    blobs:letters       hash    folder of items, file in it -> dead letters that need   member when 0
                                it
    blobs:bytes         hash    tenant -> bytes in the blob store                       member when 0
    blobs:due           zset    jobs with results for the blob store by time            member when moved
    blobs:trash         zset    files and folders to delete there by time               member when deleted
    blobs:sweep         string  somebody has looked for files that are left over        PX upload_timeout

    weights:{digest}    hash    custom weights: info (serialized CustomWeights),        no name, unfinished job or
                                tenant, bytes, folder (in the blob store), names        dead letter refers to it
                                (how many point at it)
    tenant:{t}:weights  hash    name of custom weights -> digest                        member when removed
    weights_bytes       hash    tenant -> bytes of its custom weights                   member when 0
    weights_converting  string  a checkpoint needs a worker, for the autoscaler         PX 5 s
    blobs:unnamed_weights       zset of digests without a name, by last use             member when named, deleted
    blobs:weights_trash zset    folders of weights to delete, by time                   member when named, deleted

    leases              zset    tokens by expiry                                        member when committed,
                                                                                        released, reaped, cancelled
    lease:{token}       hash    job, task, start, count, worker, instance, tenant,      the same
                                sent, postponed (indices of items that run again later)
    held:{w}            hash    tokens of a worker's leases -> items without a result   member with its lease
    alone:{w}           string  token of the item that runs alone on the worker         with its lease
    ranging:{w}         string  token of the worker's latest range                      with its lease
    reserved            string  the worker that runs what must run alone                PX, unless it claims again
    blame:{instance}    hash    job:task:index -> 1: attempts counted since that        proven alive, PX 10 min
                                process seems to have died; time of the last one
    verdicts            zset    job:task:index:instance by time: items that have had    member when due, proven alive
                                all attempts, if that process has really died
    departed:{instance} string  the process has left in good order                      PX 10 min
    faults:{w}          hash    count, last, until: of a worker's faults in a row, and     result committed, PX 10 min
                                when it gets a chunk again
    refusals:{model}    hash    first, last, status, worker:{w}: who could not load it  loaded, PX

    letter:{n}          hash    a dead letter, an item given up: job, tenant, task      by sweep after dead_letter_ttl
                                (serialized), item_id, item (serialized Item without    or over a limit, requeued,
                                its id, or a reference as in job:{j}:items), file       deleted
                                (its file in the blob store), item_bytes, error
                                (serialized Status), attempts, bytes, pool, spec
                                and findings (of its job if that has an output)
    letters             zset    all dead letters by their number, which is their time   member with its letter
                                in microseconds
    tenant:{t}:letters  zset    the same of one tenant                                  member with its letter
    letters:bytes       hash    tenant -> bytes of its dead letters, also in `bytes`    member when 0
    letters:grown       set     tenants that got dead letters since they were last      member when looked at by sweep
                                held to their limits

    streams             zset    camera streams as s = tenant:name, by name              member with its stream
    stream:{s}          hash    settings (serialized Stream), uid, create, update,      DeleteStream
                                retention, paused, token, commits (of that token),
                                cause (Outage.Cause of a user's change that is not
                                recorded yet), status (serialized StreamStatus),
                                latest (serialized StreamRecord: the checkpoint),
                                records:id and records:bytes (the log's last id and
                                all its bytes ever), output:cursor, output:status,
                                events:id, events:bytes, webhook:cursor,
                                webhook:status (serialized Webhook), webhook:down (a
                                `down` event awaits its `up`), counts:minutes and
                                counts:quarters (the current CountPeriod), counts:known
                                (the totals that periods cover), counts:untimed (what
                                0.3 counted), :id and :bytes of minutes and quarters,
                                pictures:retention, pictures:count, pictures:bytes,
                                pictures:evicted, demand (JSON of `Demand`)
    stream:{s}:records  stream  offset (bytes before it), data (serialized              entries by retention and size
                                StreamRecord); ids are milliseconds-sequence
    stream:{s}:events   stream  like records; data is a webhook event as JSON           entries by retention and size
    stream:{s}:minutes  stream  like records; data is a serialized CountPeriod, and     entries after 48 h, and by size
                                the id has its start
    stream:{s}:quarters stream  the same for quarters of an hour                        after 400 days, and by size
    stream:{s}:preview  string  the latest annotated frame as a JPEG                    PX retention
    stream:{s}:pictures:{uid}
                        stream  stored (ms), events, bytes, marks (serialized           entries by retention and size
                                StoredPictures); ids are the record's microseconds-0
    stream:{s}:pictures:{uid}:jpegs
                        hash    id -> serialized StoredPictures with only the JPEGs     field with its entry
    streams:leases      zset    all streams by lease expiry; 0 if released              member with its stream
    streams:levels      hash    s -> feature level, if above 3; see `level_offset`      member with its stream
    streams:placed      hash    s -> worker, load and pool, joined by spaces            member when paused, deleted
    streams:moving      string  a stream is moving to another worker                    PX 5 sweeps

    workers             set     ids of registered workers                               member with its worker
    worker:{w}          hash    instance, info (serialized Worker), status (serialized  PEXPIRE heartbeat_timeout,
                                WorkerStatus), drain, suspect, register, beat, host     unregistered
                                (time of a heartbeat, and feature level of the
                                scheduler that took it and supplies the worker),
                                excluded (job=time, for each job that it must not get)

    pictures:{t}        zset    results drawn for those who look at the status page     PX 60 s unless they still look
                                (t is * for those who see all tenants): name, which
                                sorts by time, job, and what it is as JSON
    pictures:{t}:data   hash    the same by name -> JPEG                                the same

    unserved:{pool}     string  a direct call found no worker, for the autoscaler       PX 60 s
    costs               hash    device:model -> microseconds of device time that an     never, one field for each
                                item has taken the workers of late                      model that has run

    format              string  the format version of all keys (versions.py)    never
    mending             hash    process: id of the Redis process whose data    never, two fields
                                were last looked through after a loss; cursor
    rights              any     tried at the start of a scheduler               at once

    events              channel "work"; "expand"; "job {j}" changed; "start {j}": it runs, which readers of its results
                                need not know; "cancel {j}"; "failed {j}"; "worker {w}" changed;
                                "output": one is due; "look {t}": somebody looks at
                                the status page; "streams": a lease of one was released

What a sweep deletes by its index (endings, uploads) also has an expiry of its own an hour later, should there be no
scheduler to sweep.

An entry is a run of a job's items still to be leased: one for each of its tasks at first, from which claims cut chunks
off the front, and one for each chunk that came back. So a job of a million items costs as many steps to publish or
cancel as one of ten.

Of a job from a manifest Redis holds a window: some thousand unfinished items, and the ids from the first of them on.
`extend.lua` adds what comes next and drops what is done, so that all that grows with such a job are its results and a
bit for each.

`{model}` and `model:{t}` stand for `queued_name`, which includes the job's pool. A job of ranges adds 100
to the level in that name, so that older schedulers find no worker for it (see `16_ranges.lua`).

Lanes are by tenant and model, so that a claim looks at what its worker can run and at nothing else: neither the items
of a job, nor the jobs of a lane, nor the tenants, however many, are walked through.

Why not Redis Streams with consumer groups: a chunk needs a fencing token, a priority within its tenant, a turn
among tenants, and to be cut or split on the way; a consumer group's pending list knows none of these, and each would
need a second structure kept equal to it. Results do use a stream, for what it is good at: an ordered log that readers
resume by position.
"""

from __future__ import annotations

from typing import Final

from zoofleet._catalog import is_pinned
from zoofleet._wire import levels

ROOT: Final = "{zoofleet}"
"""The hash tag with which every key starts."""

EVENTS: Final = f"{ROOT}:events"
NONE: Final = f"{ROOT}:none"
"""A key that never exists. Scripts get it as `KEYS[2]`, so that a cluster refuses them while it moves our slot."""
FORMAT: Final = f"{ROOT}:format"
JOBS: Final = f"{ROOT}:jobs"
BLOB_STORE: Final = f"{ROOT}:blobs:store"
BYTES: Final = f"{ROOT}:bytes"
BLOB_BYTES: Final = f"{ROOT}:blobs:bytes"
BLOB_SWEEP: Final = f"{ROOT}:blobs:sweep"
BLOB_TRASH: Final = f"{ROOT}:blobs:trash"
BLOBS_HELD: Final = f"{ROOT}:blobs:held"
OUTPUT_FOLDERS: Final = f"{ROOT}:outputs:folders"
LEASES: Final = f"{ROOT}:leases"
LETTERS: Final = f"{ROOT}:letters"
LETTER_BYTES: Final = f"{ROOT}:letters:bytes"
STREAMS: Final = f"{ROOT}:streams"
STREAMS_PLACED: Final = f"{ROOT}:streams:placed"
STREAMS_MOVING: Final = f"{ROOT}:streams:moving"
QUEUED: Final = f"{ROOT}:queued"
COSTS: Final = f"{ROOT}:costs"
WEIGHTS_BYTES: Final = f"{ROOT}:weights_bytes"
CONVERTING: Final = f"{ROOT}:weights_converting"
EXTENDED: Final = "+"
"""Precedes custom weights and the models of extended tasks in lanes and in `model:{t}` of jobs.

Claims match the text before the `@` against a worker's builders, so older schedulers never claim such work, and newer
ones only for workers that serve extended tasks.
"""
WORK: Final = tuple(f"{ROOT}:{name}" for name in ("turns", "running", "postponed", "heads:~"))
"""Keys of which one exists where anything waits for a worker or has one; those of paused jobs do not."""


def job(job_id: str) -> str:
    """Return the key of a job's hash."""
    return f"{ROOT}:job:{job_id}"


def items(job_id: str) -> str:
    """Return the key of the hash with a job's items."""
    return f"{job(job_id)}:items"


def ids(job_id: str) -> str:
    """Return the key of the list of a job's item ids."""
    return f"{job(job_id)}:ids"


def window(job_id: str) -> str:
    """Return the key of the list of the item ids in the window of a job from a manifest."""
    return f"{job(job_id)}:window"


def parts(job_id: str) -> str:
    """Return the key of the list of what the manifest says of each part of a job's output."""
    return f"{job(job_id)}:parts"


def done(job_id: str) -> str:
    """Return the key of the bitmap of a job's results that are in."""
    return f"{job(job_id)}:done"


def progress(job_id: str) -> str:
    """Return the key that says how far the upload of a job has come."""
    return f"{job(job_id)}:progress"


def upload(request_id: str) -> str:
    """Return the key that names the job that is being uploaded with a request_id."""
    return f"{ROOT}:upload:{request_id}"


def request(request_id: str) -> str:
    """Return the key of the hash that names the job made with a request_id."""
    return f"{ROOT}:request:{request_id}"


def tenant_jobs(tenant: str) -> str:
    """Return the key of the sorted set of a tenant's jobs."""
    return f"{ROOT}:tenant:{tenant}:jobs"


def tenant_active(tenant: str) -> str:
    """Return the key of the set of a tenant's unfinished jobs."""
    return f"{ROOT}:tenant:{tenant}:active"


def tenant_weights(tenant: str) -> str:
    """Return the key of the hash of a tenant's names for custom weights."""
    return f"{ROOT}:tenant:{tenant}:weights"


def weights(digest: str) -> str:
    """Return the key of the hash that describes custom weights."""
    return f"{ROOT}:weights:{digest}"


def queued_name(model: str, pool: str = "", level: int = levels.BASIC) -> str:
    """Return the name that a task of a feature level is queued under: `[POOL[+LEVEL]/][+]MODEL`.

    Schedulers up to 0.2 match no builder against a name with a pool, so they never claim such work.
    """
    pool = leveled_pool(pool, level)
    return (f"{pool}/" if pool else "") + (EXTENDED + model if level > levels.BASIC or is_pinned(model) else model)


def leveled_pool(pool: str, level: int) -> str:
    """Return a pool as it is stored with work of a feature level. A 0.3 scheduler finds no worker in `POOL+LEVEL`."""
    return f"{pool}+{level}" if level > levels.EXTENDED else pool


def plain_pool(stored: str) -> str:
    """Return the pool that `leveled_pool` was given."""
    return stored.partition("+")[0]


def pool_of(queued: bytes) -> str:
    """Return the pool that work queued under a name asks for, or ""."""
    return plain_pool(queued.decode().rpartition("/")[0])


def model_of(queued: bytes) -> str:
    """Return the model that is queued under a name."""
    return queued.decode().rpartition("/")[2].removeprefix(EXTENDED)


def lane(tenant: str, model: str, pool: str = "") -> str:
    """Return the key of the sorted set of what waits of a tenant for a model."""
    return f"{ROOT}:lane:{tenant}:{queued_name(model, pool)}"


def lease(token: str) -> str:
    """Return the key of a lease's hash."""
    return f"{ROOT}:lease:{token}"


def letter(letter_id: str) -> str:
    """Return the key of a dead letter's hash."""
    return f"{ROOT}:letter:{letter_id}"


def tenant_letters(tenant: str) -> str:
    """Return the key of the sorted set of a tenant's dead letters."""
    return f"{ROOT}:tenant:{tenant}:letters"


def picture_data(whose: str) -> str:
    """Return the key of the hash of results that were drawn for a tenant's status page, or for * to see all."""
    return f"{ROOT}:pictures:{whose}:data"


def stream(key: str) -> str:
    """Return the key of the hash of the camera stream `TENANT:NAME`."""
    return f"{ROOT}:stream:{key}"


def stream_pictures(key: str, uid: str) -> tuple[str, str]:
    """Return the keys of the index and the JPEGs of a camera stream's event pictures."""
    index = f"{stream(key)}:pictures:{uid}"
    return index, f"{index}:jpegs"


def streams_of(tenant: str) -> tuple[str, str]:
    """Return the bounds of a tenant's members of `STREAMS` for ZRANGEBYLEX."""
    return f"({tenant}:", f"({tenant};"


def worker(worker_id: str) -> str:
    """Return the key of a worker's hash."""
    return f"{ROOT}:worker:{worker_id}"


def refusals(model: str, pool: str = "") -> str:
    """Return the key of the hash of the workers that could not load a model."""
    return f"{ROOT}:refusals:{queued_name(model, pool)}"


def unserved(pool: str) -> str:
    """Return the key that exists while direct calls for a pool, or for any worker, find no worker."""
    return f"{ROOT}:unserved:{pool}"
