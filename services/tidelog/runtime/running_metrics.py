"""The option `metrics` of `tidelog.running`.

The processes of a web server share its port, so a scrape there would reach any one of them. Each process
therefore takes a port of its own from a range.
"""

import asyncio
import errno
import logging
import os
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Final

from tidelog.metrics.probes import answering_for
from tidelog.runtime.health import RoleWatch
from tidelog.runtime.usage import UsageError, host_and_port, missing_package
from tidelog.util.together import meanwhile

_logger: Final = logging.getLogger("tidelog")

_RANGE: Final = re.compile(r"(.*?[0-9]) *- *([0-9]{1,5})")
_WARN_SECONDS: Final = 60
"""During a reload, a new process waits for the port of an old one."""


@asynccontextmanager
async def collecting_metrics(address: int | str, watch: RoleWatch) -> AsyncIterator[None]:
    """Let `/readyz` answer for the roles, and serve at the address unless it is True. Raises `UsageError`."""
    try:
        from tidelog.metrics import serving
    except ModuleNotFoundError as error:
        raise missing_package(error, "metrics") from None

    def listen() -> bool:
        host, ports = _host_and_ports(str(address).strip())
        for port in ports:
            try:
                stack.push_async_callback(asyncio.to_thread, serving.listen(host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise UsageError(f"Cannot serve metrics at {host}:{port}: {error.strerror}.") from None
            else:
                return True
        return False

    async def keep_trying() -> None:
        for seconds in count():
            if listen():
                return
            if seconds == _WARN_SECONDS:
                _logger.warning("No port of metrics=%r is free. Give it one for each process.", address)
            await asyncio.sleep(1)

    if address is True and os.environ.keys() & {"PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"}:
        _logger.warning(
            "Prometheus's multiprocess mode leaves out the metrics of the engine and the projector, which the"
            ' alerts need. Give each process a port, as in metrics="0.0.0.0:9464-9467", and scrape these.'
        )
    serving.name_role("running")
    async with AsyncExitStack() as stack:
        stack.enter_context(answering_for(watch.problems))
        if address is not True and not listen():
            await stack.enter_async_context(meanwhile(keep_trying()))
        yield


def _host_and_ports(address: str) -> tuple[str, range]:
    several = _RANGE.fullmatch(address)
    if first := host_and_port(several[1] if several else address):
        host, port = first
        if port <= (last := int(several[2]) if several else port) < 2**16:
            return host, range(port, last + 1)
    raise UsageError(f'metrics is {address!r}; write True, a port, or a range such as "0.0.0.0:9464-9467".')
