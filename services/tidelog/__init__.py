"""Owns: event-sourced background jobs, and the names that applications import (docs/how-to/enqueueing.md).
May use: `tidelog_events`, `tidelog_postgres` and `tidelog_projections`.
Start at: `app.py`.

Names are imported when they are first used, so that `tidelog --help` does not wait for pydantic and asyncpg.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tidelog.app import App
    from tidelog.client.batch import Batch
    from tidelog.client.building.debounce import Debounce
    from tidelog.client.building.job_options import Signal
    from tidelog.client.building.job_request import JobRequest
    from tidelog.client.building.newjob import NewJob
    from tidelog.client.building.schedule import Schedule
    from tidelog.client.building.workflow import Repair, Workflow
    from tidelog.client.client import Client
    from tidelog.client.errors import (
        BatchIncomplete,
        BatchNotOpen,
        BatchTooLarge,
        BatchUnconfirmed,
        ClientBlocked,
        ClientClosed,
        CommandRefused,
        Conflict,
        Duplicate,
        InvalidCommand,
        InvalidCursor,
        JobChanged,
        JobFailed,
        JobPurged,
        NoProjection,
        NotCancellable,
        NotOpen,
        NotPausable,
        NotPaused,
        NotPurgeable,
        NotRequeueable,
        NotReschedulable,
        NotRevivable,
        NotSent,
        NotSkippable,
        PayloadTooLarge,
        ProjectionBehind,
        ReplyTimeout,
        ScheduleNotFound,
        SendUnconfirmed,
        TooManyParents,
        UnexpectedReply,
        UnknownParent,
        WaitTimeout,
        WireNameTooLong,
    )
    from tidelog.client.following import Emitted, JobStatus, Withdrawn
    from tidelog.client.lists.bulk_actions import BulkResult
    from tidelog.client.lists.job_query import JobList
    from tidelog.client.removal.outcome import TenantNotRemoved, TenantRemoval
    from tidelog.client.sync import SyncClient
    from tidelog.explain.past.answers import HistoryIncomplete, KeyUsage, PastJob
    from tidelog.explain.unknown_queue import UnknownQueue
    from tidelog.explain.whatif.answer import WhatIf
    from tidelog.explain.whatif.question import BadQuestion
    from tidelog.explain.why.answer import Reason, ReasonCode, Why
    from tidelog.explain.why.timeline import TimeKind, Timeline, TimePart
    from tidelog.handler.context import JobContext, current_job
    from tidelog.handler.definitions import JobDefinition
    from tidelog.handler.durable.errors import CallFailed, InvalidStep, SignalTimeout, StepFailed
    from tidelog.handler.durable.tries import Step
    from tidelog.handler.failure import CancelJob, GiveUp, TryAgain
    from tidelog.handler.job_types import JobType, job_type
    from tidelog.handler.recurrence import daily, every, monthly, weekly
    from tidelog.handler.signature import DefinitionError, InvalidArguments
    from tidelog.handler.strict_context import StrictContext
    from tidelog.handler.topics import Sink, Source
    from tidelog.handler.waits import Snooze
    from tidelog.in_process import ProcessHealth, health, running
    from tidelog.observer.context import ObserverContext
    from tidelog.observer.errors import BadObserver
    from tidelog.retry import Retry
    from tidelog.roles.worker.registry import CallNext
    from tidelog.settings import Settings, SettingsError
    from tidelog.topics.output_record import OutputRecord
    from tidelog.topics.source_record import SourceRecord
    from tidelog.util.redaction import Redactor
    from tidelog.values.errors import StoreUnavailable, ValueUnreadable
    from tidelog.values.typed.hints import returning
    from tidelog_events.errors import TidelogError
    from tidelog_events.instants import Instant
    from tidelog_events.record import JobRecord
    from tidelog_events.replies import Result
    from tidelog_events.schedule_record import ScheduleView
    from tidelog_events.states import CatchUp, DependencyMode, JobState
    from tidelog_events.steps import JobStep, StepKind
    from tidelog_events.transitions import JobTransition, Transition
    from tidelog_events.workflow_record import WorkflowJob, WorkflowRecord
    from tidelog_projections.read.jobs import JobPage, JobSummary

__all__ = [
    "App",
    "BadObserver",
    "BadQuestion",
    "Batch",
    "BatchIncomplete",
    "BatchNotOpen",
    "BatchTooLarge",
    "BatchUnconfirmed",
    "BulkResult",
    "CallFailed",
    "CallNext",
    "CancelJob",
    "CatchUp",
    "Client",
    "ClientBlocked",
    "ClientClosed",
    "CommandRefused",
    "Conflict",
    "Debounce",
    "DefinitionError",
    "DependencyMode",
    "Duplicate",
    "Emitted",
    "GiveUp",
    "HistoryIncomplete",
    "Instant",
    "InvalidArguments",
    "InvalidCommand",
    "InvalidCursor",
    "InvalidStep",
    "JobChanged",
    "JobContext",
    "JobDefinition",
    "JobFailed",
    "JobList",
    "JobPage",
    "JobPurged",
    "JobRecord",
    "JobRequest",
    "JobState",
    "JobStatus",
    "JobStep",
    "JobSummary",
    "JobTransition",
    "JobType",
    "KeyUsage",
    "NewJob",
    "NoProjection",
    "NotCancellable",
    "NotOpen",
    "NotPausable",
    "NotPaused",
    "NotPurgeable",
    "NotRequeueable",
    "NotReschedulable",
    "NotRevivable",
    "NotSent",
    "NotSkippable",
    "ObserverContext",
    "OutputRecord",
    "PastJob",
    "PayloadTooLarge",
    "ProcessHealth",
    "ProjectionBehind",
    "Reason",
    "ReasonCode",
    "Redactor",
    "Repair",
    "ReplyTimeout",
    "Result",
    "Retry",
    "Schedule",
    "ScheduleNotFound",
    "ScheduleView",
    "SendUnconfirmed",
    "Settings",
    "SettingsError",
    "Signal",
    "SignalTimeout",
    "Sink",
    "Snooze",
    "Source",
    "SourceRecord",
    "Step",
    "StepFailed",
    "StepKind",
    "StoreUnavailable",
    "StrictContext",
    "SyncClient",
    "TenantNotRemoved",
    "TenantRemoval",
    "TidelogError",
    "TimeKind",
    "TimePart",
    "Timeline",
    "TooManyParents",
    "Transition",
    "TryAgain",
    "UnexpectedReply",
    "UnknownParent",
    "UnknownQueue",
    "ValueUnreadable",
    "WaitTimeout",
    "WhatIf",
    "Why",
    "WireNameTooLong",
    "Withdrawn",
    "Workflow",
    "WorkflowJob",
    "WorkflowRecord",
    "current_job",
    "daily",
    "every",
    "health",
    "job_type",
    "monthly",
    "returning",
    "running",
    "weekly",
]

_PUBLIC_MODULES = (
    "tidelog.app",
    "tidelog.client.errors",
    "tidelog.client.building.job_options",
    "tidelog.client.building.newjob",
    "tidelog.client.building.debounce",
    "tidelog.client.building.schedule",
    "tidelog.client.building.job_request",
    "tidelog.values.errors",
    "tidelog.retry",
    "tidelog.handler.recurrence",
    "tidelog.observer.context",
    "tidelog.observer.errors",
    "tidelog.util.redaction",
    "tidelog.handler.context",
    "tidelog.handler.definitions",
    "tidelog.handler.job_types",
    "tidelog.handler.signature",
    "tidelog.handler.topics",
    "tidelog.topics.source_record",
    "tidelog.topics.output_record",
    "tidelog.handler.failure",
    "tidelog.handler.durable.errors",
    "tidelog.handler.waits",
    "tidelog.handler.durable.tries",
    "tidelog.handler.strict_context",
    "tidelog.roles.worker.registry",
    "tidelog.values.typed.hints",
    "tidelog_events.errors",
    "tidelog_events.instants",
    "tidelog_events.record",
    "tidelog_events.replies",
    "tidelog_events.schedule_record",
    "tidelog_events.states",
    "tidelog_events.steps",
    "tidelog_events.transitions",
    "tidelog_events.workflow_record",
    # The search imports each module that it passes. These take long, and no declaration needs them.
    "tidelog.client.client",
    "tidelog.client.batch",
    "tidelog.client.following",
    "tidelog.client.lists.bulk_actions",
    "tidelog.client.lists.job_query",
    "tidelog.client.removal.outcome",
    "tidelog.client.sync",
    "tidelog.client.building.workflow",
    "tidelog.settings",
    "tidelog.explain.past.answers",
    "tidelog.explain.unknown_queue",
    "tidelog.explain.why.answer",
    "tidelog.explain.why.timeline",
    "tidelog.in_process",
    "tidelog.explain.whatif.question",
    "tidelog.explain.whatif.answer",
)


if not TYPE_CHECKING:  # with this function, type checkers would accept any name

    def __getattr__(name: str) -> object:
        if name in __all__:
            for module_name in _PUBLIC_MODULES:
                module = import_module(module_name)
                if hasattr(module, name):
                    return getattr(module, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
