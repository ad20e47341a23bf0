"""A restored installation, as the functions that continue its jobs need it."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import asyncpg
from tests.cli.running import Installation, Process
from tests.releases.stored import FOLDER, Release

from tidelog import App, Settings

SECONDS = 60


@dataclass(frozen=True)
class Site:
    release: Release
    installation: Installation

    @property
    def dsn(self) -> str:
        return self.installation.variables["TIDELOG_POSTGRES"]

    @property
    def settings(self) -> Settings:
        variables = self.installation.variables
        return Settings(**{name.removeprefix("TIDELOG_").lower(): variables[name] for name in variables})

    def deploy(self) -> None:
        """Let its processes import the applications, whose failures have been repaired."""
        (self.installation.folder / "tests").symlink_to(FOLDER.parent)
        (self.installation.folder / "repaired").touch()

    def having(self, **settings: str) -> Site:
        return Site(self.release, self.installation.having(**settings))

    def run(self, *arguments: str) -> str:
        """Run a command, which must succeed."""
        result = self.installation.run(*arguments)
        assert result.exit_code == 0, result.output
        return result.output

    def with_client(self, function, app: App | None = None):
        """Call an async function with a client, which has the encryption of `app`."""

        async def call():
            async with App(self.settings, encryption=app and app.encryption).client() as client:
                return await function(client)

        return asyncio.run(call())

    def query(self, text: str) -> list[tuple]:
        async def fetch():
            connection = await asyncpg.connect(self.dsn)
            try:
                return [tuple(row) for row in await connection.fetch(text)]
            finally:
                await connection.close()

        return asyncio.run(fetch())

    def column(self, text: str) -> set:
        return {value for (value,) in self.query(text)}

    @contextmanager
    def running(self, *arguments: str, has_failures: bool = False) -> Iterator[Process]:
        """Run a role, which must stop in order. It may log a traceback only if a job is meant to fail."""
        with self.installation.start(*arguments) as process:
            yield process
            if has_failures:
                process.popen.terminate()
                assert process.end() == 0
            else:
                process.stop()

    def lines(self, name: str) -> list[str]:
        """The lines of a journal."""
        file = self.installation.folder / name
        return file.read_text(encoding="utf-8").split() if file.exists() else []

    def steps(self, *queues: str) -> Counter[str]:
        """How often each step of the jobs of these queues has run since the restore."""
        return Counter(line for line in self.lines("steps.txt") if line.partition("/")[0] in queues)
