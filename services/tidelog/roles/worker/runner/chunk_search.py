"""Decides which calls follow a call that has raised, to tell bad items from a refusal or an outage."""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from tidelog.roles.worker.runner.chunk_call import ChunkMember

PARTS: Final = 5
"""Into how many parts a failed part is split. Halves would mostly fail again if bad items are frequent."""
_PROBES: Final = 4
_FAILURES_BEFORE_PROBES: Final = 5
_MAX_REPEATS: Final = 15


class Trial(NamedTuple):
    """A call for those of `members` that still wait."""

    members: list[ChunkMember]
    after_pause: bool = False


@dataclass(slots=True)
class Search:
    """The search of one handler, which all its chunks share."""

    repeats: int = 1
    """How often a failed call is repeated. Workers that share a quota are refused several times in a row."""

    def trials(self, members: list[ChunkMember]) -> Iterator[Trial]:
        """Yield the calls that a chunk makes with its permit. A job that still waits afterwards has failed.

        A part that fails is split, down to single jobs. The call is repeated first if it was for all jobs or
        for one, or if repeats have lately helped. If the whole chunk fails, or several parts in a row, the
        search goes on only if a probe shows that the service works.
        """
        parts, failures = [members], 0
        while parts := list(filter(None, map(waiting, parts))):
            part = parts.pop(0)
            is_whole = len(part) == len(members)
            yield Trial(part)
            if is_whole or len(part) == 1 or self.repeats > 1:
                yield from self._repeat(part)
            if not any(each.failed_call for each in part):
                failures = 0
                continue
            if len(part) > 1:
                parts[:0] = [
                    part[len(part) * n // PARTS : len(part) * (n + 1) // PARTS] for n in range(PARTS)
                ]
            failures += 1
            needs_probe = is_whole or failures % _FAILURES_BEFORE_PROBES == 0
            if needs_probe and not (yield from _probe(waiting(chain(*parts)))):
                return
            if is_whole:  # the service may just have come back, and a split would waste its quota
                yield Trial(part)

    def _repeat(self, part: list[ChunkMember]) -> Iterator[Trial]:
        """`repeats` grows after repeats that succeed, and shrinks if they are needless or all fail."""
        repeats = 0
        while waiting(part) and repeats < self.repeats:
            repeats += 1
            yield Trial(part, after_pause=True)
        if not any(each.failed_call for each in part):  # so each failure was a refusal
            self.repeats = min(max(1, self.repeats - (not repeats), 3 * repeats), _MAX_REPEATS)
        elif waiting(part):
            self.repeats = max(1, self.repeats // 2)


def _probe(members: list[ChunkMember]) -> Generator[Trial, None, bool]:
    """Call for single jobs until one succeeds. Returns False if none does, so the service seems down."""
    # Bad items often come in a row, so the probes are far apart. Each attempt takes others.
    count = min(_PROBES, len(members))
    for n in range(count):
        probe = members[(len(members) * n // count - members[0].run.grant.charged) % len(members)]
        yield Trial([probe], after_pause=True)
        if probe.failed_call is None:
            return True
    return False


def waiting(members: Iterable[ChunkMember]) -> list[ChunkMember]:
    """The members that have neither a result nor a request to stop."""
    return [each for each in members if not each.released.done()]
