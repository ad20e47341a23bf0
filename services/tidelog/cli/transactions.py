"""`tidelog end-transactions`: ends the transactions that hang in Kafka."""

from tidelog.cli.common import read_settings
from tidelog.cli.console import print_line
from tidelog.cli.exits import CommandFailed
from tidelog.runtime.connections import open_log


async def end_transactions() -> None:
    """End the transactions that hang in Kafka, each as its coordinator has decided.

    A transaction that was committed in its other partitions is committed, so it stays atomic. This needs the
    credentials of an administrator of the cluster. Transactions that still run are left alone.
    """
    from tidelog.inspection import transactions
    from tidelog.log.port import TransactionEnd

    settings = read_settings()
    names = [spec.name for spec in settings.topics.specs()]
    unknown = set()
    async with open_log(settings) as log:
        await log.partitions(settings.topics.commands)  # raises if there is no installation
        # A partition shows only its oldest transaction, so another one may hang behind it.
        while True:
            found = await log.open_transactions(names, transactions.LONG_SECONDS)
            hanging = [each for each in found if each.is_hanging and each.tp not in unknown]
            if not hanging:
                break
            for each in hanging:
                end = await log.end_transaction(each)
                print_line(f"{each.tp.topic}[{each.tp.partition}] at offset {each.offset}: {end.value}")
                if end is TransactionEnd.UNKNOWN:
                    unknown.add(each.tp)
    if found:
        raise CommandFailed("StillOpen", transactions.describe_left(found))
    print_line("No transaction stays open.")
