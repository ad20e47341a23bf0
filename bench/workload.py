"""The work that the durable jobs of all tools do in the scenarios `steps`, `wide` and `long`."""

from typing import Final

STEPS: Final = ("first", "second", "third")
"""The names of the steps that run in sequence."""
WIDTH: Final = 100
"""The number of steps or calls that a wide job runs side by side."""
LENGTH: Final = 200
"""The number of steps that a long job runs in sequence."""


async def add_one(number: int) -> int:
    """The step of all tools."""
    return number + 1
