"""The exceptions of steps, waits and calls."""

from tidelog.handler.failure import GiveUp
from tidelog_events.errors import TidelogError
from tidelog_events.states import JobState


class InvalidStep(GiveUp):
    """A handler has broken a rule of steps. The job is dead-lettered, even if this is caught."""

    __module__ = "tidelog"


class StepChanged(TidelogError):
    """What a job has recorded does not fit the handler. The job is returned, even if this is caught."""


class SignalTimeout(TidelogError):
    """The signal of `ctx.wait_for` did not come in time. Every later attempt gets this exception, too.

    Attributes:
        name: the name of the signal.
    """

    __module__ = "tidelog"

    def __init__(self, name: str) -> None:
        super().__init__(f"The signal {name!r} did not come in time.")
        self.name = name


class StepFailed(GiveUp):
    """A step of a durable handler has failed its last try. Unless this is caught, the job is dead-lettered.

    The failure is recorded, so every later attempt gets an equal exception.

    Attributes:
        name: the name of the step.
        error_type: the name of the exception's class, without its module, such as `"TimeoutError"`.
        message: its message, without secrets, and shortened to about 1,000 bytes.
        attempts: how many tries of the step have failed.
    """

    __module__ = "tidelog"

    def __init__(self, name: str, error_type: str, message: str = "", attempts: int = 1) -> None:
        super().__init__(name, error_type, message, attempts)
        self.name, self.error_type, self.message, self.attempts = name, error_type, message, attempts

    def __str__(self) -> str:
        detail = self.message and f" ({self.message})"
        return f"The step {self.name!r} has failed at try {self.attempts} with {self.error_type}{detail}."


class CallFailed(GiveUp):
    """The child of `ctx.call` did not succeed. A caller that does not catch this is dead-lettered at once.

    The child has had its own retries, so every later attempt would get this exception, too.

    Example:
        ```python
        @app.job("book-hotel")
        async def book_hotel() -> str:
            raise GiveUp("no rooms are left")

        @app.job("plan-trip")
        async def plan_trip(ctx: StrictContext) -> str:
            try:
                return await ctx.call("hotel", book_hotel.job())
            except CallFailed as error:
                return f"{error.name}: {error.state}"

        with SyncHarness(app) as h:
            assert h.call(plan_trip.job()) == "hotel: DeadLettered"
        ```

    Attributes:
        name: the name of the call.
        job_id: the id of the child.
        state: DeadLettered, Quarantined or Cancelled. None if the child could not be created, for example
            because its `unique_key` is taken.
        cause: the first 500 bytes of its terminal cause, or why it was not created.
        timed_out: whether the `timeout` of a durable handler's call had run out before the child ended.
    """

    __module__ = "tidelog"
    timed_out = False

    def __init__(
        self, name: str, job_id: str, state: JobState | None = None, cause: str | None = None
    ) -> None:
        super().__init__(name, job_id, state, cause)
        self.name, self.job_id, self.state, self.cause = name, job_id, state, cause or ""

    def __str__(self) -> str:
        end = "was not created" if self.state is None else f"is {self.state}"
        end += " after its timeout" if self.timed_out else ""
        return f"The child {self.job_id} of the call {self.name!r} {end}" + (self.cause and f": {self.cause}")
