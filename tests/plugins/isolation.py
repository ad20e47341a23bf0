"""Keeps a test independent of the developer's environment, and of the tests that ran before it."""

import logging
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir
from hashlib import sha256
from pathlib import Path

import pytest

_MEMORY = "/dev/shm"  # noqa: S108
_MEMORY_BYTES = 6 << 30
_FOREIGN = re.compile(
    "TIDELOG_(?!TEST_|RANDOM$).*|DJANGO_SETTINGS_MODULE|(OTEL|SENTRY)_.*"  # of a real installation
    "|COLUMNS|FORCE_COLOR|NO_COLOR|PY_COLORS|GITHUB_ACTIONS"  # they change what commands print
    "|PYTEST_ADDOPTS"  # some tests start pytest in a project of their own
)

# On import, because Typer reads some of these variables when it is imported.
for _name in filter(_FOREIGN.fullmatch, list(os.environ)):
    del os.environ[_name]
_direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
if _direct != "*":
    os.environ["no_proxy"] = ",".join(filter(None, [_direct, "127.0.0.1,localhost"]))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", metavar="SEED", help="run the test files in another order")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Give the run a temporary folder of its own, unless `--basetemp` names one that is to be kept.

    Any other run of pytest would make the default folder private again, and lock out a server under root.
    """
    if config.option.basetemp is None:
        folder = tempfile.TemporaryDirectory(prefix="tests-", dir=_in_memory(), ignore_cleanup_errors=True)
        config.add_cleanup(folder.cleanup)
        Path(folder.name).chmod(0o711)
        os.environ["TMPDIR"] = tempfile.tempdir = folder.name
        config.option.basetemp = f"{folder.name}/pytest"


def _in_memory() -> str | None:
    """A place for files in memory, if it has room. A busy disk can stall a server for many seconds."""
    if "TMPDIR" in os.environ or not os.access(_MEMORY, os.W_OK):
        return None
    found = os.statvfs(_MEMORY)
    has_room = found.f_bavail * found.f_frsize >= _MEMORY_BYTES
    return _MEMORY if has_room and not found.f_flag & os.ST_NOEXEC else None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (seed := config.getoption("shuffle")) is not None:
        items.sort(key=lambda item: sha256(f"{seed} {item.nodeid.partition('::')[0]}".encode()).digest())


@pytest.fixture(autouse=True)
def restore_process() -> Iterator[None]:
    """Commands and pages that run in this process load files of variables, and extend the import path."""
    variables, path = dict(os.environ), list(sys.path)
    with chdir("."):
        yield
    sys.path[:] = path
    for name, _ in variables.items() ^ dict(os.environ).items():
        if name in variables:
            os.environ[name] = variables[name]
        else:
            del os.environ[name]


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Commands and pages that run in this process configure logging, and later tests would capture less."""
    for name in ("tidelog", "aiokafka"):
        logging.getLogger(name)  # it may not exist yet
    known = [logging.root, *logging.root.manager.loggerDict.values()]
    loggers = [each for each in known if isinstance(each, logging.Logger)]
    before = _configurations_of(loggers)
    yield
    if _configurations_of(loggers) != before or logging.root.manager.disable:
        for logger, configuration in zip(loggers, before, strict=True):
            logger.disabled, logger.level, logger.propagate, *logger.handlers[:] = configuration
        logging.disable(logging.NOTSET)  # this also clears the loggers' caches of their levels


def _configurations_of(loggers: list[logging.Logger]) -> list[tuple]:
    return [(each.disabled, each.level, each.propagate, *each.handlers) for each in loggers]


@pytest.fixture(autouse=True)
def forget_django_settings() -> Iterator[None]:
    """While Django is configured, workers look after its connections, in a thread that never ends."""
    yield
    if "django.conf" in sys.modules:
        sys.modules["django.conf"].settings._wrapped = sys.modules["django.utils.functional"].empty  # noqa: SLF001
