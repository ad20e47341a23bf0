"""`tidelog end-transactions`: ends the transactions that hang in Kafka."""

from typing import TYPE_CHECKING

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_line
from tidelog.cli.exits import CommandFailed
from tidelog.runtime.connections import open_log

if TYPE_CHECKING:
    from tidelog.log.port import OpenTransaction, TransactionEnd


async def end_transactions() -> None:
    """End the transactions that hang in Kafka, each as its coordinator has decided.

    A transaction that was committed in its other partitions is committed, so it stays atomic. This needs the
    credentials of an administrator of the cluster. Transactions that still run are left alone.
    """
    from tidelog.admin.hanging_transactions import end_hanging
    from tidelog.inspection.transactions import describe_left

    settings = read_settings()
    async with open_log(settings) as log:
        await log.partitions(settings.topics.commands)  # raises if there is no installation
        left = await end_hanging(log, settings.topics, _print_attempt)
    if left:
        raise CommandFailed("StillOpen", describe_left(left))
    print_line("No transaction stays open.")


def _print_attempt(found: OpenTransaction, end: TransactionEnd) -> None:
    print_line(f"{found.tp.topic}[{found.tp.partition}] at offset {found.offset}: {end.value}")
