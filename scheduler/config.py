"""The scheduler's settings."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from zoofleet._compat import classes as deprecated
from zoofleet._serving.auth.limits import LimitSettings
from zoofleet._serving.settings import setting
from zoofleet._serving.storage.schemes import (
    BUCKET_PREFIX_RULE,
    CALLERS,
    NETWORK_RULE,
    URI_PREFIX_RULE,
    is_bucket_prefix,
    is_network,
    is_uri_prefix,
)
from zoofleet._wire.address import DEFAULT_ADDRESS, is_host_port
from zoofleet._wire.limits import DEFAULT_MAX_ITEM_BYTES
from zoofleet.scheduler.store.url import ACCEPTED, is_redis_url

__all__ = ["SchedulerConfig"]

_MIB: Final = 1024 * 1024
_HOUR: Final = 3600.0

MAX_ITEM_RETRIES: Final = 100
"""Most retries that a job may ask for: with the longest pauses they last for more than an hour and a half."""

_LEASES: Final = "Workers and leases"
_LIMITS: Final = "Limits"
_TIMES: Final = "Waiting and ending"
_OUTPUTS: Final = "Outputs"
_REDIS: Final = "Redis"


@deprecated.scheduler_config
@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerConfig(LimitSettings):
    """The settings of a scheduler; each field says what it does."""

    address: str = setting(
        DEFAULT_ADDRESS,
        "host:port to listen on; port 0 takes a free one.",
        metavar="HOST:PORT",
        accepts="host:port",
        variable="ZOOFLEET_SCHEDULER_ADDRESS",
    )
    metrics_address: str | None = setting(
        None,
        "host:port at which whoever reaches it gets metrics for Prometheus over HTTP (docs/metrics.md); port 0 takes a "
        "free one.",
        metavar="HOST:PORT",
        matches=is_host_port,
        accepts="host:port",
        unset="none: no metrics",
        variable="ZOOFLEET_SCHEDULER_METRICS_ADDRESS",
    )
    status_address: str | None = setting(
        None,
        "host:port at which browsers get the status page (docs/status-page.md); port 0 takes a free one.",
        metavar="HOST:PORT",
        matches=is_host_port,
        accepts="host:port",
        unset="none: no status page",
    )
    log_format: str = setting(
        "text",
        "How the log on stderr is written: text, or json for an object on each line, with fields for the job and the "
        "worker that it names.",
        metavar="FORMAT",
        matches=re.compile("text|json").fullmatch,
        accepts="text or json",
    )
    redis_url: str = setting(
        "redis://127.0.0.1:6379/0",
        "URL of a Redis 6.2 or newer, or of a Valkey: one server, Sentinels or a cluster (docs/redis.md). Give one "
        "with a password by the variable: other users of the machine can read command lines.",
        metavar="URL",
        matches=is_redis_url,
        accepts=ACCEPTED,
        secret=True,
    )
    callers: str = setting(
        "any",
        "Whose calls are served: any, or own-user for those of programs that the same user, or root, runs on this "
        "machine.",
        metavar="WHO",
        matches=CALLERS.__contains__,
        accepts=" or ".join(CALLERS),
    )
    uri_prefixes: tuple[str, ...] = setting(
        (),
        "Prefix of the URIs from which manifests may be read, and folders listed. Repeatable. Web servers must have "
        "public addresses, unless the prefix names the address itself or localhost. {tenant} stands for the tenant.",
        metavar="PREFIX",
        matches=is_uri_prefix,
        accepts=URI_PREFIX_RULE,
        unset="none",
        option="--uri-prefix",
        variable="ZOOFLEET_SCHEDULER_URI_PREFIXES",
    )
    uri_networks: tuple[str, ...] = setting(
        (),
        "Private network in which the web servers of URI prefixes may be. Repeatable.",
        metavar="NETWORK",
        matches=is_network,
        accepts=NETWORK_RULE,
        unset="none",
        option="--uri-network",
        variable="ZOOFLEET_SCHEDULER_URI_NETWORKS",
    )
    anonymous_prefixes: tuple[str, ...] = setting(
        (),
        "Prefix of public buckets, which are read without credentials. Repeatable. A URI prefix must allow them too.",
        metavar="PREFIX",
        matches=is_bucket_prefix,
        accepts=BUCKET_PREFIX_RULE,
        unset="none",
        option="--anonymous-prefix",
    )
    default_ttl: float = setting(
        24 * _HOUR, "How long a finished job is kept where it does not say.", unit="seconds", more_than=0
    )
    default_precision: str = setting(
        "exact",
        "Precision of tasks that ask for none: exact, or fast for the fastest way of running a model that was found to "
        "give nearly the same.",
        metavar="PRECISION",
        matches=re.compile("exact|fast").fullmatch,
        accepts="exact or fast",
    )
    max_tenant_bytes: int = setting(
        2048 * _MIB,
        "Most bytes of items and results that Redis holds for a tenant. No job is taken beyond, and a job whose "
        "results go beyond ends as FAILED.",
        unit="bytes",
        minimum=1,
    )
    max_stored_bytes: int = setting(
        4096 * _MIB,
        "Most bytes of items and results that Redis holds for all tenants together. No job is taken beyond, and a job "
        "whose results go beyond ends as FAILED.",
        unit="bytes",
        minimum=1,
    )
    blob_uri: str | None = setting(
        None,
        "Where large items and older results lie, so that Redis need not hold them: a directory, or a URL such as "
        "s3://bucket/zoofleet. All schedulers of a Redis must have the same.",
        metavar="FOLDER|URL",
        matches=re.compile(r"(?!.*://)|(file|s3|gs|az|memory)://").match,
        accepts="a directory, or a URL that begins with file://, s3://, gs:// or az://",
        unset="none: all of it stays in Redis",
    )

    evict_finished: str = setting(
        "none",
        "Whose finished jobs are deleted before their time where bytes are full, those first that would expire first: "
        "none, and new jobs are refused; own, those of the tenant that needs the room; all, also those of others where "
        "the limit over all tenants is reached.",
        metavar="WHOSE",
        matches=re.compile("none|own|all").fullmatch,
        accepts="none, own or all",
    )

    heartbeat_interval: float = setting(
        2.0, "How often workers are told to send heartbeats.", unit="seconds", more_than=0, panel=_LEASES
    )
    heartbeat_timeout: float = setting(
        8.0,
        "How long a worker may be silent before its work goes to others.",
        unit="seconds",
        more_than=0,
        greater_than="heartbeat_interval",
        panel=_LEASES,
    )
    lease: float = setting(
        8.0,
        "How long a chunk stays leased to a worker without a renewal: the time until others go on with the work of a "
        "scheduler that was killed.",
        unit="seconds",
        more_than=0,
        panel=_LEASES,
    )
    chunk_items: int = setting(
        256,
        "Most items that are leased at once. Fewer are where a worker's window is small, or where they take long.",
        unit="items",
        minimum=1,
        maximum=1024,
        panel=_LEASES,
    )
    chunk_seconds: float = setting(
        0.5,
        "Device time that the items take which are leased at once; one that takes longer is leased alone.",
        unit="seconds",
        more_than=0,
        panel=_LEASES,
    )
    chunk_bytes: int = setting(
        8 * _MIB,
        "Most bytes of items that are leased at once; a larger item is leased alone.",
        unit="bytes",
        minimum=1,
        panel=_LEASES,
    )
    inflight_bytes: int = setting(
        64 * _MIB, "Most bytes of items on their way to one worker.", unit="bytes", minimum=1, panel=_LEASES
    )
    # An item's first two attempts may have died of a neighbour; only from the third on is it alone.
    max_attempts: int = setting(
        4,
        "Worker processes that may die of an item before it is given up.",
        unit="attempts",
        minimum=3,
        panel=_LEASES,
    )
    max_item_retries: int = setting(
        3,
        "How often an item runs again whose error may pass, such as a file's server that does not answer. Jobs may ask "
        "for another number.",
        unit="retries",
        minimum=0,
        maximum=MAX_ITEM_RETRIES,
        panel=_LEASES,
    )
    retry_backoff: float = setting(
        1.0,
        "First pause before such an item runs again; it doubles with each retry, up to 60 seconds.",
        unit="seconds",
        more_than=0,
        panel=_LEASES,
    )
    refusal_backoff: float = setting(
        0.5,
        "First pause after a worker has refused a model, or has failed three times in a row; it doubles each "
        "time, up to 30 seconds.",
        unit="seconds",
        more_than=0,
        panel=_LEASES,
    )
    load_timeout: float = setting(
        300.0,
        "How long a job waits for a model that none of the workers can load, or for a manifest that cannot be read at "
        "present, before it ends as FAILED. Also how long a throttled job may go without a result before waits count "
        "as retries.",
        unit="seconds",
        more_than=0,
        panel=_LEASES,
    )

    max_item_bytes: int = setting(
        DEFAULT_MAX_ITEM_BYTES, "Most bytes of a serialized item.", unit="bytes", minimum=1, panel=_LIMITS
    )
    blob_item_bytes: int = setting(
        64 * 1024,
        "Bytes of a serialized item above which it lies in the blob store, where there is one.",
        unit="bytes",
        minimum=1,
        panel=_LIMITS,
    )
    max_tenant_blob_bytes: int = setting(
        64 * 1024 * _MIB,
        "Most bytes of items and results that the blob store holds for a tenant. No job is taken beyond, and results "
        "stay in Redis.",
        unit="bytes",
        minimum=1,
        panel=_LIMITS,
    )
    max_tenant_weights_bytes: int = setting(
        16 * 1024 * _MIB,
        "Maximum bytes of custom weights stored for a tenant, and of one uploaded checkpoint.",
        unit="bytes",
        minimum=0,
        panel=_LIMITS,
    )
    max_job_items: int = setting(1_000_000, "Most items in a job.", unit="items", minimum=1, panel=_LIMITS)
    max_manifest_items: int = setting(
        10_000_000, "Most items in a job from a manifest.", unit="items", minimum=1, panel=_LIMITS
    )
    manifest_window: int = setting(
        8192,
        "Most items of a manifest that Redis holds at once, from the first one without a result on; twice what all "
        "workers take at once where that is more.",
        unit="items",
        minimum=1,
        panel=_LIMITS,
    )
    max_tenant_jobs: int = setting(1_000, "Most unfinished jobs of a tenant.", unit="jobs", minimum=1, panel=_LIMITS)
    max_tenant_items: int = setting(
        1_000_000_000,
        "Most items in a tenant's unfinished jobs. Those that come from manifests do not count.",
        unit="items",
        minimum=1,
        panel=_LIMITS,
    )
    max_tenant_running: int = setting(
        1_000_000,
        "Most items of a tenant that are leased to workers at once; further ones wait.",
        unit="items",
        minimum=1,
        panel=_LIMITS,
    )
    max_dead_letters: int = setting(
        10_000,
        "Most items of a tenant that are kept after they were given up; the oldest go first.",
        unit="items",
        minimum=1,
        panel=_LIMITS,
    )
    max_dead_letter_bytes: int = setting(
        256 * _MIB,
        "Most bytes of a tenant's items that are kept after they were given up; the oldest go first, the newest one "
        "stays. They count among the tenant's bytes.",
        unit="bytes",
        minimum=1,
        panel=_LIMITS,
    )
    max_ttl: float = setting(
        30 * 24 * _HOUR, "Longest time that a job may ask to be kept.", unit="seconds", more_than=0, panel=_LIMITS
    )

    # Leases must not expire unnoticed while Redis hangs.
    redis_timeout: float = setting(
        5.0,
        "How long a command may take before Redis counts as unreachable.",
        unit="seconds",
        more_than=0,
        less_than="lease",
        panel=_TIMES,
    )
    sweep_interval: float = setting(
        1.0,
        "How often the scheduler looks for expired leases, abandoned uploads and expired jobs.",
        unit="seconds",
        more_than=0,
        panel=_TIMES,
    )
    upload_timeout: float = setting(
        600.0, "How long an upload may pause before it is discarded.", unit="seconds", more_than=0, panel=_TIMES
    )
    dead_letter_ttl: float = setting(
        7 * 24 * _HOUR,
        "How long an item is kept after it was given up, for somebody to look at it or run it again.",
        unit="seconds",
        more_than=0,
        panel=_TIMES,
    )
    stream_idle: float = setting(
        30.0, "How long a stream to a worker stays open without work.", unit="seconds", more_than=0, panel=_TIMES
    )
    max_connection_age: float = setting(
        300.0,
        "After how long a client is asked to connect anew, which may lead it to another replica; a tenth more or less. "
        "Calls and streams that are open stay on the old connection to their end.",
        unit="seconds",
        more_than=0,
        panel=_TIMES,
    )
    shutdown_grace: float = setting(
        10.0, "How long calls and chunks may take to end after SIGTERM.", unit="seconds", more_than=0, panel=_TIMES
    )

    output_prefixes: tuple[str, ...] = setting(
        (),
        "Prefix of the folders to which jobs may have their results written, such as file:///data/out. Repeatable. "
        "{tenant} stands for the tenant.",
        metavar="PREFIX",
        matches=is_uri_prefix,
        accepts=URI_PREFIX_RULE,
        unset="none",
        option="--output-prefix",
        panel=_OUTPUTS,
    )
    output_part_bytes: int = setting(
        16 * _MIB,
        "Bytes of results from which on a part of an output is complete; it also is with 10,000 results. A scheduler "
        "takes up to a dozen times as much memory for each of the two parts that it writes at once.",
        unit="bytes",
        minimum=1,
        panel=_OUTPUTS,
    )
    output_timeout: float = setting(
        24 * _HOUR,
        "How long an output that cannot be written is tried again before it is given up. Its job is kept until then.",
        unit="seconds",
        more_than=0,
        panel=_OUTPUTS,
    )

    redis_password: str | None = setting(
        None,
        "Password for Redis where the URL has none. Give it by the variable.",
        metavar="PASSWORD",
        accepts="any text",
        unset="none",
        secret=True,
        panel=_REDIS,
    )
    redis_password_file: str | None = setting(
        None,
        "File that holds the password for Redis where the URL has none; it is read for each new connection.",
        metavar="FILE",
        accepts="a path",
        unset="none",
        panel=_REDIS,
    )
    min_replicas: int = setting(
        0,
        "Replicas of Redis that must have a job before CreateJob answers, and a result before anybody reads it.",
        unit="replicas",
        minimum=0,
        panel=_REDIS,
    )
    replicas_timeout: float = setting(
        1.0,
        "How long these replicas may take before the call fails with UNAVAILABLE; half of --redis-timeout at most.",
        unit="seconds",
        more_than=0,
        panel=_REDIS,
    )
