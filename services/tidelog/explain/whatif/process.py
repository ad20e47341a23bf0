"""Answers a what-if in a child process. A server may share its own process with an engine.

The work that requests can start is bounded: one child at a time, with a limit of attempts and of seconds.

The child gets only plain values, since settings may hold the application's functions. For each token that it
needs for Kafka it writes a line, and the parent answers with a line. Its answer follows an empty line.
"""

import asyncio
import json
import pickle
import signal
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from tidelog.explain.whatif.answer import WhatIf, what_if
from tidelog.log.address import open_log
from tidelog_events.errors import TidelogError
from tidelog_postgres.address import provided
from tidelog_projections.projection import Projection

if TYPE_CHECKING:
    from tidelog.explain.whatif.question import Question
    from tidelog.log.kafka.options import KafkaOptions, KafkaSecurity
    from tidelog.log.topics import Topics
    from tidelog.settings import Settings

_MAX_ATTEMPTS: Final = 50_000
_MAX_SECONDS: Final = 55
"""Proxies and htmx end a request after 60 s."""
_ONE_AT_A_TIME: Final = threading.Lock()
_NEEDS_TOKEN: Final = b"token\n"
_ASKING: Final = threading.Lock()
"""Serializes the child's requests for tokens, since each new connection asks from its own thread."""


class Busy(TidelogError):
    """Another what-if is running."""


class NoAnswer(TidelogError):
    """The child failed, or took too long."""


@dataclass(frozen=True, slots=True)
class _ChildInput:
    log: str
    kafka: KafkaOptions | None
    postgres: str
    topics: Topics
    question: Question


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
            output = await _converse(child, settings, question)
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


async def _converse(child: asyncio.subprocess.Process, settings: Settings, question: Question) -> bytes:
    """Send the question to the child, serve its requests for tokens, and return its output once it exits."""
    assert child.stdin is not None  # noqa: S101  both are pipes
    assert child.stdout is not None  # noqa: S101
    kafka = settings.kafka
    security = None if kafka is None else kafka.security
    if kafka is not None:
        kafka = replace(kafka, security=replace(kafka.security, token_provider=_token_of_parent))
    try:
        async with asyncio.timeout(_MAX_SECONDS):
            log, postgres = await provided(settings.log), await provided(settings.postgres)
    except OSError as error:
        raise NoAnswer(
            f"The address of Postgres is not known: {str(error) or 'no answer in time'}."
        ) from None
    child.stdin.write(pickle.dumps(_ChildInput(log, kafka, postgres, settings.topics, question)))
    while await child.stdout.readline() == _NEEDS_TOKEN and security is not None:
        child.stdin.write(json.dumps(await _token(security)).encode() + b"\n")
    child.stdin.close()
    output = await child.stdout.read()
    await child.wait()
    return output


async def _token(security: KafkaSecurity) -> str | None:
    from tidelog.log.kafka.tokens import NoToken, tokens_for  # it needs aiokafka

    tokens = tokens_for(security)
    try:
        return None if tokens is None else await tokens.token()
    except NoToken as error:
        raise NoAnswer(f"The token provider for Kafka failed: {error.args[0]}.") from None


def _token_of_parent() -> str:
    with _ASKING:
        sys.stdout.buffer.write(_NEEDS_TOKEN)
        sys.stdout.buffer.flush()
        token: str = json.loads(sys.stdin.buffer.readline())
    return token


async def _answer(given: _ChildInput) -> WhatIf | str:
    try:
        async with (
            await open_log(given.log, kafka=given.kafka, create=False) as log,
            await Projection.connect(given.postgres) as projection,
        ):
            return await what_if(log, given.topics, projection, given.question, max_attempts=_MAX_ATTEMPTS)
    except TidelogError as error:
        return str(error)


if __name__ == "__main__":
    # The child ends itself, so the limit also holds if its parent is killed.
    signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
    result = asyncio.run(_answer(pickle.load(sys.stdin.buffer)))  # noqa: S301
    sys.stdout.buffer.write(b"\n" + pickle.dumps(result))
