"""Open transactions. The other checks see only committed records, so they miss all that waits behind one."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.inspection import transactions
from tidelog.log.port import OpenTransaction
from tidelog.util.together import both

_ERROR_SECONDS: Final = 60.0
"""A younger transaction is only a warning: a healthy stream processor keeps it open until its checkpoint."""


def with_open(
    check: str, found: Sequence[OpenTransaction], findings: list[Finding], waited: float = 0.0
) -> list[Finding]:
    """Replace the good news of a check by one finding for all partitions: a transaction may span many.

    `waited` is for how many seconds a job behind them has been due. It counts as the age of a transaction
    that the brokers do not describe, which would otherwise never become an error.
    """
    if not found:
        return findings
    age = max(each.seconds if each.transactional_id is not None else waited for each in found)
    is_hanging = any(each.is_hanging for each in found)
    health = Health.ERROR if age >= _ERROR_SECONDS or is_hanging else Health.WARNING
    message, advice = transactions.describe_open(found), transactions.advice_for(found)
    title, runbook = "A transaction stays open", transactions.TRANSACTION_RUNBOOK
    held = Finding(check, health, message, advice, title=title, runbook=runbook)
    return [held, *(each for each in findings if each.health is not Health.OK)]


async def unless_held(
    context: CheckContext,
    check: str,
    topics: Sequence[str],
    run: Callable[[], Coroutine[Any, Any, list[Finding]]],
) -> list[Finding]:
    """Run a check, and look for transactions in its topics meanwhile."""
    findings, found = await both(run(), context.log.open_transactions(topics, transactions.LONG_SECONDS))
    return with_open(check, found, findings)
