"""The store of large values: whether this host can use it, and whether it is this installation's alone."""

import time
from contextlib import suppress
from typing import Final

from tidelog.admin.doctor.findings import CheckContext, Finding, Health
from tidelog.client.sending.encoding import open_codec
from tidelog.util.formatting import escape
from tidelog.values.errors import StoreUnavailable, ValueUnreadable
from tidelog.values.stores import NO_FOLDER, FileValues

LARGE_VALUES: Final = "values"
_SECONDS: Final = 6.0


async def check_large_values(context: CheckContext) -> list[Finding]:
    """Write and read a value. A failure is only a warning, since this host may have no need of the store."""
    if (settings := context.large_values) is None:
        return []
    async with open_codec(None, settings) as codec:
        if (values := codec.large) is None:
            return [Finding(LARGE_VALUES, Health.OK, "large values are off on this host")]
        try:
            async with values.asking(_SECONDS):
                if isinstance(values.store, FileValues) and await values.store.lacks_folder():
                    raise FileNotFoundError(NO_FOLDER)
            reference = await values.put(b'"tidelog doctor"', _SECONDS)
            await values.get(reference, time.monotonic() + _SECONDS)
            async with values.asking(2 * _SECONDS):
                users = await values.store.installations() if isinstance(values.store, FileValues) else {}
                with suppress(Exception):  # without the right to delete, the value is left to the sweeper
                    await values.store.delete([reference.id])
        except (StoreUnavailable, ValueUnreadable) as error:
            advice = "Check TIDELOG_LARGE_VALUES and the rights of this host."
            return [Finding(LARGE_VALUES, Health.WARNING, f"large values do not work here: {error}", advice)]
    if len(set(users.values())) > 1:
        found = "; ".join(f"{settings.prefix}/installations/{name}: {escape(users[name])}" for name in users)
        message = f"no large values are deleted, because several databases have used their store: {found}"
        advice = "Give each installation its own store. If Postgres has only moved, delete its old file."
        return [Finding(LARGE_VALUES, Health.WARNING, message, advice)]
    return [Finding(LARGE_VALUES, Health.OK, "large values can be written and read")]
