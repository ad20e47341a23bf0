"""The option `--metrics`."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final, TypeAlias

import typer

from tidelog.cli.exits import UsageError
from tidelog.runtime.usage import host_and_port, missing_package

_logger = logging.getLogger("tidelog.cli")

DEFAULT_ADDRESS: Final = "127.0.0.1:9464"
_OFF: Final = "off"

MetricsOption: TypeAlias = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="[HOST:]PORT",
        help="Serve metrics to Prometheus, /healthz and /readyz at this address.",
    ),
]
MetricsFileOption: TypeAlias = Annotated[
    Path | None,
    typer.Option(hidden=True, help="Write metrics to files with this name, for the parent process."),
]


def serve_metrics(address: str | None, role: str, *, processes: Path | None = None) -> bool:
    """Serve the metrics of this process until it ends. Returns whether metrics are enabled.

    Args:
        address: where to listen. None disables the metrics.
        role: the name of the command.
        processes: Prometheus's multiprocess directory, to which child processes write.

    Raises:
        UsageError: the address is malformed or in use, or a package is missing.
    """
    if address is None:
        return False
    if (found := host_and_port(address)) is None:
        raise UsageError(f"--metrics is {address!r}; write [HOST:]PORT, for example {DEFAULT_ADDRESS}.")
    host, port = found
    try:
        from tidelog.metrics import serving
    except ModuleNotFoundError as error:
        raise missing_package(error, "metrics") from None
    try:
        serving.serve(host, port, role, processes=processes)
    except OSError as error:
        raise UsageError(
            f"Cannot serve metrics at {host}:{port}: {error.strerror or error}. Choose another address with "
            "--metrics."
        ) from None
    return True


def serve_metrics_of_up(address: str | None) -> bool:
    """Serve the metrics of `tidelog up`. If the default address is taken, only the monitor serves them."""
    if address == _OFF or (address is None and find_spec("prometheus_client") is None):
        return False
    try:
        serve_metrics(address or DEFAULT_ADDRESS, "up")
    except UsageError as error:
        if address is not None:
            raise
        _logger.info("%s", error)
    return True


@contextmanager
def metrics_of_children(address: str | None, role: str) -> Iterator[Path | None]:
    """Serve the metrics of child processes. Yields their multiprocess directory, or None if disabled."""
    if address is None:
        yield None
        return
    with TemporaryDirectory(prefix="tidelog-metrics-") as folder:
        serve_metrics(address, role, processes=Path(folder))
        yield Path(folder)
