"""The bounds of commands (docs/protocol/commands.md). A value equal to its bound is valid."""

MAX_PAYLOAD_BYTES = 65_536
"""Payloads and outputs are measured as compact UTF-8 JSON."""
MAX_OUTPUT_BYTES = 65_536
MAX_WIRE_NAME_CHARS = 128
MAX_PARENTS = 16
"""The parents of a job, not counting duplicates."""
MAX_SIGNAL_BYTES = 8_192
"""The payload of a signal to a queue."""
MAX_FOLLOW_UPS = 100
"""The follow-ups of one attempt."""
MAX_FOLLOW_UPS_BYTES = 524_288
"""All follow-ups of one attempt together, as compact UTF-8 JSON."""
MAX_STEP_BYTES = 65_536
"""The value of a step, and the payload of a signal to one job."""
MAX_ALL_STEPS_BYTES = 262_144
"""The names and values of all steps of a job."""
MAX_STEPS = 1_000
"""The steps of one job, including sleeps and signals."""
MAX_HANDLER_VERSION = 2**31 - 1
MAX_STEP_NAME_CHARS = 200
MAX_CALL_NAME_CHARS = 190
"""The length of a call's name. It leaves room for the prefix in the names of the call's steps."""
MAX_NEXT_CALLS_BYTES = 131_072
"""The children that an engine keeps for a waiting caller, to start them later."""
MAX_CALL_DEPTH = 20
"""A job that no job has called may have this many levels of children below it."""
MAX_CALL_CAUSE_BYTES = 500
"""The caller of a failed child gets this much of its terminal cause."""
MAX_CURSOR_BYTES = 8_192
MAX_TEXT_BYTES = 8_192
"""Longer errors, failure details, reasons and causes are truncated, so that a job fits into a record."""
MAX_PROGRESS_BYTES = 500
"""A longer message about the progress of a job is truncated."""
MAX_HISTORY_ROWS = 64
"""Transitions of a job in Postgres. The log has all of them."""
MAX_SCHEDULE_SKIPS = 64
"""Skipped ticks of a schedule in Postgres."""
MAX_LISTED_SKIPS = 32
"""Skipped ticks that one `schedule_ticked` event lists. Its `skipped_count` includes the others."""
MAX_TAGS = 32
"""The tags of one command or outcome."""
MAX_JOB_TAGS = 128
"""The tags of one job. Further tags of outcomes are dropped, so that the job fits into a record."""
MAX_TAG_CHARS = 200
MAX_DESCRIBED_JOBS = 400
"""The jobs whose data keys one reply names."""
MAX_CLAIMED_JOBS = 500
"""A larger `max_jobs` counts as this."""
SUSPECT_SECONDS = 1_800
"""A job that has run for this long is no longer suspected of its earlier lost leases."""
MAX_JSON_DEPTH = 512
"""Levels of nesting in one field."""
MAX_REPLY_BYTES = 512 * 1024
"""A larger reply is split (docs/protocol/events.md). No array of commands or replies is larger."""
MAX_EXACT_INTEGER = 2**53 - 1
"""The largest integer that every JSON parser reads exactly."""
MAX_CONCURRENCY_LIMIT = MAX_EXACT_INTEGER
MAX_RATE = 1_000_000
"""The limit and the burst of a rate limit."""
MAX_RATE_WINDOW_SECONDS = 2_592_000
MAX_WEIGHT = 1_000
MAX_ATTEMPTS = 1_000
MAX_EXPIRIES = 1_000
MAX_DELAYS = 20
MAX_PRIORITY = 4
MAX_CONTROL_KEY_CHARS = 255
"""The length of unique keys, concurrency keys and the keys of signals."""
MAX_QUEUE_CHARS = 100
MAX_DATA_KEY_CHARS = 200
MAX_SCHEMA_BYTES = 100_000
"""The JSON Schema of a job type's arguments, or of its result."""
MAX_KEY_CHARS = 100
MAX_SCHEDULED_KEY_CHARS = 255
"""The length of the keys of jobs that schedules create."""
MAX_COMMAND_ID_CHARS = 100
MAX_ACTOR_CHARS = 200
MAX_WORKER_ID_CHARS = 200
MAX_CLIENT_ID_CHARS = 200
MAX_TRACE_CONTEXT_CHARS = 450
MAX_WORKFLOW_ID_CHARS = 200
MAX_CRON_CHARS = 500


def cut_text(text: str, max_bytes: int = MAX_TEXT_BYTES) -> str:
    """Truncate a string to `max_bytes` of UTF-8, at a character boundary."""
    if len(text) * 4 <= max_bytes:
        return text
    encoded = text.encode()
    if len(encoded) <= max_bytes:
        return text
    return encoded[:max_bytes].decode(errors="ignore")
