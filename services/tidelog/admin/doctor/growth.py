"""How large the history in the log is, and how fast it grows."""

from __future__ import annotations

from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.log.port import Log, TopicPartition
from tidelog.util.clock import gather
from tidelog.util.formatting import byte_size, seconds
from tidelog_events.instants import SECOND

GROWTH: Final = "growth"
_DAY: Final = 86_400.0
_DAYS_OF_MONTH: Final = 30


async def check_growth(context: CheckContext) -> list[Finding]:
    """The size of `transitions`, and the part of it that is from the last day."""
    log, topic = context.log, context.topics.transitions
    tps = await context.partitions_of(topic)
    retention = (await log.describe_topics([topic]))[topic].retention_seconds
    sizes = await log.partition_bytes(topic)
    if sizes is None:
        return [Finding(GROWTH, Health.OK, f"{topic} keeps events {kept(retention)}; its size is unknown")]
    since = context.clock() / SECOND - _DAY
    shares = await gather(_share_since(log, tp, since) for tp in tps)
    recent = sum(size * share for size, share in zip(sizes, shares, strict=True))
    return [judge_growth(topic, sum(sizes), recent, retention)]


async def _share_since(log: Log, tp: TopicPartition, since: float) -> float:
    """Which part of a partition was appended since then, if its records have the same size."""
    start, first, end = await log.start_offset(tp), await log.offset_at(tp, since), await log.end_offset(tp)
    return (end - first) / (end - start) if end > start else 0.0


def judge_growth(topic: str, size: float, recent: float, retention: float | None) -> Finding:
    """Only a report, since Tidelog does not know how large the disk is. `recent` is of the last day."""
    message = (
        f"{topic} has about {byte_size(size)}, {byte_size(recent)} of them from the last 24 h, and keeps "
        f"events {kept(retention)}"
    )
    if retention is not None:
        steady = recent * max(retention / _DAY, 1)
        return Finding(GROWTH, Health.OK, f"{message}: at this rate {byte_size(steady)} in all")
    monthly = f"{message}: at this rate {byte_size(recent * _DAYS_OF_MONTH)} more each month"
    return Finding(GROWTH, Health.OK, monthly, "To limit that: `tidelog retention 90d`.")


def kept(retention: float | None) -> str:
    """`for 90 d`, `forever`."""
    return "forever" if retention is None else f"for {seconds(retention)}"
