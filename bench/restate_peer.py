"""Restate in `make bench-peers`. `python -m bench.restate_peer` serves its handlers.

Restate's server asks the internet for its latest release at each start. So the server, its handlers and its
callers run in a network namespace that has only the loopback interface, where all ports are free too.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import orjson

from bench.figures import MeasureFailed
from bench.tools import process
from bench.workload import LENGTH, STEPS, WIDTH, add_one

_PACKAGES: Final = Path(__file__).parents[1] / ".cache/restate/node_modules/@restatedev"
_HANDLERS: Final = "127.0.0.1:9080"
_INGRESS: Final = "http://127.0.0.1:8080"
_ADMIN: Final = "http://127.0.0.1:9070"
_START_SECONDS: Final = 60.0


def isolated(*command: str) -> list[str]:
    """The command line that runs a command in a new network namespace."""
    as_root = ["--map-root-user"] if os.geteuid() else []
    return ["unshare", "--net", *as_root, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *command]


def why_unavailable() -> str | None:
    """Why Restate cannot be measured on this machine, or None if it can."""
    check = "from bench.restate_peer import require_isolation; require_isolation()"
    try:
        _package()
        tried = subprocess.run(isolated(sys.executable, "-c", check), capture_output=True, check=False)  # noqa: S603
    except (MeasureFailed, OSError) as error:
        return str(error)
    cause = tried.stderr.decode().strip().rpartition("\n")[2]
    return f"a network namespace with only loopback cannot be made ({cause})" if tried.returncode else None


def require_isolation() -> None:
    """Raise `MeasureFailed` if this process has a network interface other than loopback."""
    if others := [name for _, name in socket.if_nameindex() if name != "lo"]:
        raise MeasureFailed(f"Restate was not started, because it could use the interface {others[0]}")


def server_version() -> str:
    """The version of the installed server."""
    return str(orjson.loads((_package() / "package.json").read_bytes())["version"])


def _package() -> Path:
    for package in _PACKAGES.glob("restate-server-linux-*"):
        return package
    raise MeasureFailed("its server is not installed. `make bench-peers` needs npm to install it")


@asynccontextmanager
async def running_restate(folder: str) -> AsyncIterator[Callable[[str, int], Awaitable[int]]]:
    """Run a server with its default settings, and the handlers. Yields a function that calls one by name."""
    require_isolation()
    import aiohttp

    server = [str(_package() / "bin/restate-server"), "--base-dir", folder, "--listen-mode", "tcp"]
    async with (
        process([sys.executable, "-m", "bench.restate_peer"], {"RESTATE_CORE_LOG": "error"}),
        process([*server, "--no-logo", "--log-filter", "error,octocrab=off"]),  # it asks for the release
        aiohttp.ClientSession(raise_for_status=True) as session,
    ):

        async def post(url: str, body: object) -> Any:
            async with session.post(url, json=body) as response:
                return await response.json()

        async def call(handler: str, number: int) -> int:
            return int(await post(f"{_INGRESS}/bench/{handler}", number))

        async with asyncio.timeout(_START_SECONDS):
            while True:
                with suppress(aiohttp.ClientError):
                    await post(f"{_ADMIN}/deployments", {"uri": f"http://{_HANDLERS}", "force": True})
                    await call("plain", 0)
                    break
                await asyncio.sleep(0.2)
        yield call


async def _serve_handlers() -> None:
    """Hypercorn speaks HTTP/2, so an invocation keeps its stream and is not replayed after each step."""
    import restate
    from hypercorn.asyncio import serve
    from hypercorn.config import Config

    async def plain(_ctx: Any, number: int) -> int:
        return number + 1

    async def three_steps(ctx: Any, number: int) -> int:
        for name in STEPS:
            number = await ctx.run_typed(name, add_one, number=number)
        return number

    async def two_hundred_steps_in_a_row(ctx: Any, number: int) -> int:
        for index in range(LENGTH):
            number = await ctx.run_typed(f"step-{index}", add_one, number=number)
        return number

    async def one_call(ctx: Any, number: int) -> int:
        return int(await ctx.service_call(child, number))

    async def add_all(number: int, futures: list[Any]) -> int:
        return number + sum([int(await future) for future in await restate.gather(*futures)])

    async def hundred_steps(ctx: Any, number: int) -> int:
        return await add_all(number, [ctx.run_typed(f"step-{n}", add_one, number=0) for n in range(WIDTH)])

    async def hundred_calls(ctx: Any, number: int) -> int:
        return await add_all(number, [ctx.service_call(child, 0) for _ in range(WIDTH)])

    service = restate.Service("bench")
    handlers = plain, three_steps, two_hundred_steps_in_a_row, one_call, hundred_steps, hundred_calls
    child, *_ = (service.handler()(handler) for handler in handlers)
    config = Config.from_mapping(
        bind=[_HANDLERS],
        loglevel="ERROR",
        h2_max_concurrent_streams=10_000,
        keep_alive_max_requests=sys.maxsize,  # by default it closes a connection after 1,000 invocations
    )
    await serve(restate.app([service]), config)


if __name__ == "__main__":
    asyncio.run(_serve_handlers())
