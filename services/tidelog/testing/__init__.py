"""Owns: the harness, which tests an application in memory and on virtual time (docs/how-to/testing.md).
May use: `app.py`, the worker, `client` and `core`, but no engine and no adapter of the log.
Start at: `harness.py`.
"""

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
