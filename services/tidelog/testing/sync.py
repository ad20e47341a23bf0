"""`SyncHarness`: the harness for tests without `await`."""

import sys
from typing import Any, Final, Literal, Self

from tidelog.app import App
from tidelog.client.blocking import Blocking
from tidelog.client.sync import SyncResults
from tidelog.testing.caller import CallerThread
from tidelog.testing.eager import EagerOutbox
from tidelog.testing.harness import Harness

_CLOSE_SECONDS: Final = 5.0


class SyncHarness(Blocking, SyncResults):
    """`Harness` without `await`, for Django, Flask and scripts. It has the same arguments and members.

    Example:
        ```python
        with SyncHarness(app) as h:
            job_id = h.enqueue(add.job(2, 3))
            h.run_due()
            assert h.job(job_id).output_value == 5
        ```

    How it differs from Harness:
        * Plain handlers and observers run in the thread that opened it, and so do the functions that async
          ones pass to Django's `sync_to_async`. They use the test's database connection, unless a client
          waits for their job on another event loop.
        * A call does not return while a plain handler waits in that thread, for `ctx.cancelled` or another
          job. Virtual time passes until the handler ends, for up to an hour. Meanwhile, other plain handlers
          run in other threads.
        * `outbox` is True by default.
    """

    def __init__(self, app: App, *producers: App, outbox: bool = True, **options: Any) -> None:
        self._harness = Harness(app, *producers, outbox=outbox, **options)
        self._simulation = self._harness._simulation  # noqa: SLF001  the two classes are one harness
        super().__init__(self._harness, self._simulation.wait_in_thread)

    def open(self) -> Self:
        """Open the harness without `with`."""
        if self._simulation.caller is None:
            caller = self._simulation.caller = CallerThread()
            _asgiref_executors()[caller.loop] = caller
            if self._simulation.is_eager:
                self._simulation.eager_outbox = EagerOutbox(self._run_eagerly)
        self._harness.open()
        return self

    def close(self) -> None:
        """Cancel running handlers, leave the lifespan, and end the harness's thread."""
        caller = self._simulation.caller
        if caller is None:
            return
        if self._simulation.eager_outbox is not None:
            self._simulation.eager_outbox.close()
        try:
            caller.wait(self._harness.__aexit__())
        finally:
            self._simulation.caller = None
            _asgiref_executors().pop(caller.loop, None)
            caller.close(_CLOSE_SECONDS)

    def _run_eagerly(self) -> None:
        self._simulation.wait_in_thread(self._simulation.run_eagerly())

    def __enter__(self) -> Self:
        return self.open()

    def __exit__(self, *_: object) -> Literal[False]:
        self.close()
        return False

    def __dir__(self) -> list[str]:
        return dir(self._harness)


def _asgiref_executors() -> dict[object, object]:
    """Where `sync_to_async` runs its functions, for each event loop. Empty if nobody has imported it."""
    module = sys.modules.get("asgiref.sync")
    return {} if module is None else module.AsyncToSync.loop_thread_executors
