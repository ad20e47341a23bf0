"""The name, labels and meaning of every metric (docs/how-to/metrics-and-traces.md)."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, Literal

from tidelog_events.instants import SECOND
from tidelog_projections.tables.statistics import BUCKET_SECONDS

MAX_QUEUES: Final = 100
"""How many queues get a label of their own in one process. It counts all others as `_other`."""
MAX_HISTOGRAMS: Final = 50
"""How many histograms with different labels a metric has. Each takes 21 time series."""

_BUCKETS: Final = tuple(round(seconds * SECOND) for seconds in BUCKET_SECONDS)


@dataclass(frozen=True, slots=True)
class Definition:
    """A metric.

    Attributes:
        name: the name that queries use.
        kind: its type.
        labels: the names of its labels.
        meaning: the help text that Prometheus shows.
    """

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    meaning: str


@dataclass(slots=True)
class Durations:
    """A histogram of durations in microseconds."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(_BUCKETS) + 1))
    total: int = 0

    def add(self, duration: int) -> None:
        """Count a duration."""
        self.counts[bisect_left(_BUCKETS, duration)] += 1
        self.total += duration

    @property
    def buckets(self) -> Sequence[tuple[str, float]]:
        """For each limit in seconds, how many durations are not longer."""
        limits = [*(str(float(seconds)) for seconds in BUCKET_SECONDS), "+Inf"]
        return list(zip(limits, accumulate(self.counts), strict=True))


DEFINITIONS: Final[list[Definition]] = []


def _define(
    kind: Literal["counter", "gauge", "histogram"],
    name: str,
    meaning: str,
    *labels: str,
    prefix: str = "tidelog_",
) -> Definition:
    definition = Definition(f"{prefix}{name}", kind, labels, meaning)
    DEFINITIONS.append(definition)
    return definition


BUILD_INFO = _define(
    "gauge", "build_info", "Always 1. The labels have the release and the role.", "version", "role"
)

# Engine: queues
TRANSITIONS = _define(
    "counter", "transitions_total", "Events that changed the state of a job, by their type.", "queue", "type"
)
DROPPED = _define("counter", "jobs_dropped_total", "Jobs that were cancelled at their deadline.", "queue")
WAIT = _define("histogram", "job_wait_seconds", "How long jobs were due before a worker got them.", "queue")
JOBS = _define(
    "gauge", "queue_jobs", "Jobs that have not ended, or are dead-lettered or quarantined.", "queue", "state"
)
DUE = _define(
    "gauge", "queue_due_jobs", "Jobs that are due, unless the controls of their own key hold them.", "queue"
)
OLDEST = _define("gauge", "queue_oldest_due_seconds", "How long the oldest due job has been due.", "queue")
DEMAND = _define(
    "gauge",
    "queue_demand_jobs",
    "Running jobs, and due jobs that the limits of the queue allow to run now. Scale workers by this.",
    "queue",
)
PAUSED = _define("gauge", "queue_paused", "1 if the queue is paused. Otherwise there is no value.", "queue")
LIMIT = _define("gauge", "queue_limit_jobs", "The concurrency limit, if there is one.", "queue")

# Engine: schedules
TICKS = _define(
    "counter", "schedule_ticks_total", "Ticks of schedules: `created` a job, or `skipped`.", "outcome"
)
SCHEDULE_DELAY = _define(
    "histogram", "schedule_delay_seconds", "The time from a tick to the creation of its job."
)
BROKEN_SCHEDULES = _define("gauge", "schedules_broken", "Schedules that can no longer tick.")

# Engine: itself
PARTITIONS = _define("gauge", "partitions", "Partitions of the installation.")
ENGINE_PARTITIONS = _define("gauge", "engine_partitions", "Partitions that this engine serves.")
ENGINE_JOBS = _define("gauge", "engine_jobs", "Jobs in memory: the unfinished ones, and their parents.")
COMMANDS = _define("counter", "engine_commands_total", "Commands and messages that were decided.")
COMMANDS_BEHIND = _define(
    "gauge",
    "engine_commands_behind",
    "Records of commands and messages that wait for a decision. One record may have up to 1,000 commands.",
)
ENGINE_BEHIND = _define(
    "gauge", "engine_behind_seconds", "How long the oldest command or message has waited for a decision."
)
OPEN_TRANSACTION = _define(
    "gauge",
    "open_transaction_seconds",
    "On Kafka, the least age of a transaction that has held back a partition's readers for 10 s or more.",
    "topic",
    "partition",
)
COMMITS = _define("histogram", "engine_commit_seconds", "Duration of transactions.")
TAKEOVERS = _define("histogram", "engine_takeover_seconds", "How long it took to take over a partition.")
WITHOUT_STANDBY = _define(
    "gauge",
    "engine_partitions_without_standby",
    "Large partitions of this engine of which no other engine has a recent copy, although several run.",
)
DISK_FREE = _define("gauge", "engine_disk_free_bytes", "Free space on the disk of `TIDELOG_STORE`.")
DISK_SIZE = _define("gauge", "engine_disk_size_bytes", "The size of the disk of `TIDELOG_STORE`.")
ENGINE_FAILURES = _define(
    "counter",
    "engine_failures_total",
    "Partitions that had to be taken over again: `fenced` by another engine, after an `unknown` outcome of a"
    " transaction, `stalled`, or after another error (`failed`).",
    "reason",
)
STALE_REPORTS = _define(
    "counter",
    "reports_stale_total",
    "Outcomes that did not count, because the lease had expired. Repeats of a recent report are left out.",
)
REJECTS = _define(
    "counter", "rejects_total", "Invalid or refused commands that could get no reply, see `tidelog.rejects`."
)

# Worker
RUN = _define(
    "histogram", "job_run_seconds", "How long handlers ran, whatever the outcome.", "queue", "wire_name"
)
CHUNK_JOBS = _define(
    "histogram", "chunk_jobs", "How many jobs each call of a chunk's handler got.", "wire_name"
)
FAILURES = _define(
    "counter",
    "job_failures_total",
    "Failed attempts, by the name of the exception. `final` is `yes` if there is no retry.",
    "queue",
    "wire_name",
    "error_type",
    "final",
)
STEP_FAILURES = _define(
    "counter",
    "step_failures_total",
    "Failed tries of the steps of durable handlers. The labels are as for failed attempts.",
    *FAILURES.labels,
)
SLOTS = _define("gauge", "worker_slots", "How many jobs the worker can run at once.")
RUNNING = _define("gauge", "worker_running_jobs", "Handlers that run now.")
WAITING_READERS = _define(
    "gauge",
    "worker_waiting_readers",
    "Running handlers that hold their slots while they wait for the tables.",
)

# Projector and observers
PROJECTION_BEHIND = _define(
    "gauge", "projection_behind_seconds", "The age of the newest state that Postgres shows completely."
)
EVENTS_BEHIND = _define(
    "gauge",
    "projection_behind_events",
    "Events that Postgres does not show yet. On Kafka this is an upper bound.",
)
PROJECTED = _define("counter", "projection_events_total", "Events that were written to Postgres.")
PROJECTION_REJECTS = _define(
    "counter", "projection_rejects_total", "Events that could not be applied, see `projection_rejects`."
)
OBSERVER_RUNNING = _define(
    "gauge", "observer_running", "1 for each observer, source and sink that this process runs.", "observer"
)
OBSERVER_BEHIND = _define(
    "gauge", "observer_behind_seconds", "The age of the oldest event that waits for the observer.", "observer"
)
TOPIC_RECORDS = _define(
    "counter",
    "topic_records_total",
    "Records that a source has `enqueued` or found to be a `duplicate`, records that a sink has `written`, "
    "and outputs that it has `skipped`.",
    "observer",
    "outcome",
)
TOPIC_LAG = _define(
    "gauge",
    "topic_lag_offsets",
    "How far a source is behind its topic, or a sink behind the events of all jobs.",
    "observer",
)
TOPIC_FAILING = _define(
    "gauge", "topic_failing", "1 while a source or a sink fails, or waits for a `seek`.", "observer"
)
SOURCE_PAUSED = _define(
    "gauge", "source_paused", "1 while a partition of a source waits for room.", "observer"
)
SOURCE_WAITING = _define(
    "gauge", "source_waiting_jobs", "The jobs that count against a source's `max_waiting`.", "observer"
)
DELIVERIES = _define(
    "counter",
    "observer_deliveries_total",
    "Events that were `delivered` or became a dead letter (`dead_lettered`), and tries that `failed`.",
    "observer",
    "outcome",
)

# These have OpenTelemetry's names and labels, so that they can be summed with the metrics of other systems.
_MESSAGING: Final = ("messaging_system", "messaging_operation_name", "messaging_destination_name")
SENT = _define(
    "counter",
    "messaging_client_sent_messages_total",
    "Jobs that a client has enqueued. `error_type` is the exception, if that failed.",
    *_MESSAGING,
    "error_type",
    prefix="",
)
OPERATIONS = _define(
    "histogram",
    "messaging_client_operation_duration_seconds",
    "How long a client waited until its jobs were accepted or rejected.",
    *_MESSAGING,
    "error_type",
    prefix="",
)
CONSUMED = _define(
    "counter",
    "messaging_client_consumed_messages_total",
    "Attempts that a worker has started.",
    *_MESSAGING,
    prefix="",
)
REQUESTS = _define(
    "histogram",
    "http_server_request_duration_seconds",
    "Duration of requests to the dashboard and the HTTP API.",
    "http_request_method",
    "http_route",
    "http_response_status_code",
    prefix="",
)
STREAMS = _define("gauge", "monitor_streams", "Open pages and clients that get live updates.")
