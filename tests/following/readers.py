"""Readers that apply the updates of a follower, as a page does."""

from contextlib import aclosing

from tidelog import Emitted, JobStatus, Withdrawn


class Reader:
    def __init__(self):
        self.shown, self.updates, self.cursor, self.status = {}, [], None, None

    def apply(self, update):
        self.updates.append(update)
        self.cursor = update.cursor
        match update:
            case Emitted(step, values):
                self.shown.setdefault(step, []).extend(values)
            case Withdrawn(steps):
                for step in steps:
                    self.shown.pop(step, None)
            case JobStatus():
                self.status = update

    async def follow(self, client, *arguments, **options):
        async for update in client.follow(*arguments, after=self.cursor, **options):
            self.apply(update)
        return self

    async def reconnect(self, client, *arguments):
        """Follow again after each update, except for the status that each connection gets."""
        while True:
            async with aclosing(client.follow(*arguments, after=self.cursor)) as updates:
                async for update in updates:
                    self.apply(update)
                    if not isinstance(update, JobStatus):
                        break
                else:
                    return self
