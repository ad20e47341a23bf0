"""Exit codes, and the errors that lead to them (docs/command-line.md)."""

from enum import IntEnum

from tidelog.runtime.supervisor import EXIT_RETIRED, ProcessFailed
from tidelog.runtime.usage import UsageError as UsageError
from tidelog_events.errors import TidelogError


class ExitCode(IntEnum):
    """The exit codes of every command."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    HANGING = 4
    """Handlers of a worker hang; its supervisor must restart it."""
    RETIRED = EXIT_RETIRED


class CommandFailed(TidelogError):
    """The command was rejected, or its subject does not exist.

    Attributes:
        result: the contract's name for it, such as `NotFound`; printed on standard output.
    """

    def __init__(self, result: str, message: str) -> None:
        super().__init__(message)
        self.result = result


class Unreachable(TidelogError):
    """A service does not answer; the message names its address."""


def exit_code(error: TidelogError) -> int:
    """The exit code for an error: an `ExitCode`, or that of a child process."""
    # Imported here because only failing commands need them.
    from tidelog.client import errors as client
    from tidelog.log import port
    from tidelog.log.address import UnusableAddress
    from tidelog.log.kafka.options import WrongKafkaOptions
    from tidelog.monitor.security.access import MonitorError
    from tidelog.observer.errors import UnknownObserver
    from tidelog.roles.worker.dispatch import BadDispatch
    from tidelog.roles.worker.driver.driver import WorkerHangs
    from tidelog.roles.worker.lifespan import LifespanFailed
    from tidelog.roles.worker.settings import BadWorkerSettings
    from tidelog.settings import SettingsError
    from tidelog.values.errors import StoreUnavailable
    from tidelog_projections import errors as projections

    failed = (
        client.CommandRefused,
        port.TopicMismatch,
        projections.ProjectionRefused,
        projections.SchemaTooNew,
        projections.RebuildRunning,
    )
    usage = (
        UsageError,
        SettingsError,
        UnknownObserver,
        UnusableAddress,
        WrongKafkaOptions,
        MonitorError,
        BadDispatch,
        BadWorkerSettings,
        projections.InvalidQuery,
    )
    unreachable = (
        Unreachable,
        StoreUnavailable,
        client.ClientClosed,
        client.ProjectionBehind,
        client.ReplyTimeout,
        client.SendUnconfirmed,
        port.LogError,
        LifespanFailed,
        projections.EmbeddedPostgresError,
        projections.ProjectionUnavailable,
    )
    if isinstance(error, ProcessFailed):
        return error.code
    if isinstance(error, WorkerHangs):
        return ExitCode.HANGING
    if isinstance(error, failed):
        return ExitCode.FAILED
    if isinstance(error, usage):
        return ExitCode.USAGE
    return ExitCode.UNREACHABLE if isinstance(error, unreachable) else ExitCode.FAILED


def result_of(error: TidelogError) -> str | None:
    """The contract's name for the result of a command; None for other errors."""
    from tidelog.client.errors import CommandRefused
    from tidelog.explain.unknown_queue import UnknownQueue

    if isinstance(error, UnknownQueue):
        return "NotFound"
    if isinstance(error, CommandRefused):
        return error.result.value
    return error.result if isinstance(error, CommandFailed) else None
