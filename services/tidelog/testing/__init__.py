"""Test your application on virtual time, in memory (contract section 8)."""

from tidelog.roles.worker.settings import WorkerSettings
from tidelog.testing.failures import AttemptFailed, HarnessError, Raised
from tidelog.testing.harness import Harness
from tidelog.testing.observers import ObserverFailure
from tidelog.testing.sync import SyncHarness

__all__ = [
    "AttemptFailed",
    "Harness",
    "HarnessError",
    "ObserverFailure",
    "Raised",
    "SyncHarness",
    "WorkerSettings",
]
