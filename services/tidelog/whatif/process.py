"""Answers a what-if in a child process. A server may share its own process with an engine.

The work that requests can start is bounded: one child at a time, with a limit of attempts and of seconds.
"""

from __future__ import annotations

import asyncio
import pickle
import signal
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from tidelog.log.address import open_log
from tidelog.whatif.answer import WhatIf, what_if
from tidelog_events.errors import TidelogError
from tidelog_projections.projection import Projection

if TYPE_CHECKING:
    from tidelog.settings import Settings
    from tidelog.whatif.question import Question

_MAX_ATTEMPTS: Final = 50_000
_MAX_SECONDS: Final = 55
"""Proxies and htmx end a request after 60 s."""
_ONE_AT_A_TIME: Final = threading.Lock()


class Busy(TidelogError):
    """Another what-if is running."""


class NoAnswer(TidelogError):
    """The child failed, or took too long."""


async def ask(settings: Settings, question: Question) -> WhatIf:
    """Run `what_if` in a child process. Raises `Busy` or `NoAnswer`."""
    if not _ONE_AT_A_TIME.acquire(blocking=False):
        raise Busy("Another simulation is running. Try again in a moment.")
    try:
        pipe = asyncio.subprocess.PIPE
        # -P: modules in the working directory must not replace ours.
        child = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            __name__,
            str(_MAX_SECONDS),
            stdin=pipe,
            stdout=pipe,
            start_new_session=True,
        )
        try:
            output, _ = await child.communicate(pickle.dumps((settings, question)))
        finally:
            with suppress(ProcessLookupError):
                child.kill()
            await child.wait()
    finally:
        _ONE_AT_A_TIME.release()
    if child.returncode == -signal.SIGALRM:
        raise NoAnswer(
            f"The simulation took more than {_MAX_SECONDS} s. Choose a shorter period, or run "
            "`tidelog what-if`."
        )
    if child.returncode:
        raise NoAnswer(f"The simulation ended with code {child.returncode}. See the log of the monitor.")
    answer: WhatIf | str = pickle.loads(output)  # noqa: S301  our own child wrote it
    if isinstance(answer, str):
        raise NoAnswer(answer)
    return answer


async def _answer(settings: Settings, question: Question) -> WhatIf | str:
    try:
        async with (
            await open_log(settings.log, kafka=settings.kafka, create=False) as log,
            await Projection.connect(settings.postgres) as projection,
        ):
            return await what_if(log, settings.topics, projection, question, max_attempts=_MAX_ATTEMPTS)
    except TidelogError as error:
        return str(error)


if __name__ == "__main__":
    # The child ends itself, so the limit also holds if its parent is killed.
    signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
    pickle.dump(asyncio.run(_answer(*pickle.load(sys.stdin.buffer))), sys.stdout.buffer)  # noqa: S301
