"""`Debounce`: one run for a burst of changes (docs/how-to/keys.md#debounces)."""

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta

from tidelog_events.jsontext import Json
from tidelog_events.spellings import in_seconds


@dataclass(frozen=True, slots=True)
class Debounce:
    """Runs a job once for a burst of changes, with the arguments of the newest one.

    Two runs for one key never overlap, and the changes during a run or its retries cause one more. Whoever
    waits for a change, or depends on it, gets the run that covers it.

    Example:
        ```python
        @app.job("update-meter", debounce=Debounce("{customer}", quiet=15, at_most=900))
        async def update_meter(customer: str, usage: int) -> int:
            return usage

        with SyncHarness(app) as h:
            h.enqueue(update_meter.job("ann", 1))
            assert h.call(update_meter.job("ann", 2)) == 2
            assert len(h.jobs(state="Succeeded")) == 1
        ```

    Attributes:
        key: the jobs of one type with this key replace each other. In a declaration it is a template.
        quiet: the job is due so many seconds after the last change.
        at_most: it is due at the latest so many seconds after the first change that waits.
    """

    key: str
    _: KW_ONLY
    quiet: float | timedelta
    at_most: float | timedelta


def encoded_debounce(debounce: object) -> dict[str, Json]:
    """A debounce in the form of commands. Raises `TypeError` unless it is a `Debounce`."""
    if not isinstance(debounce, Debounce):
        raise TypeError(f"debounce is {debounce!r}; write Debounce(key, quiet=…, at_most=…)")
    return {
        "key": debounce.key,
        "quiet_seconds": in_seconds(debounce.quiet),
        "at_most_seconds": in_seconds(debounce.at_most),
    }
