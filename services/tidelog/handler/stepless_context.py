"""The context of a handler that cannot have steps, waits or calls."""

from __future__ import annotations

from typing import Any, NoReturn

from tidelog.handler.context import JobContext
from tidelog.handler.durable.errors import InvalidStep


class SteplessContext(JobContext[Any]):
    """The `JobContext` of a job that emits. Lenient steps cannot tell which try a value belongs to."""

    _refusal = (
        "A job that emits needs a strict handler for steps, waits and calls. Change `JobContext` to "
        "`StrictContext` in the handler's first parameter. Then deploy and requeue."
    )

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise InvalidStep(self._refusal)

    step = step_blocking = sleep = sleep_blocking = _refuse
    wait_for = wait_for_blocking = call = call_blocking = _refuse
