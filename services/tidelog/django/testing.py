"""The harness of a Django project."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from tidelog.django.completion import complete
from tidelog.django.project import project_app
from tidelog.testing import SyncHarness


def harness(**options: Any) -> SyncHarness:
    """A `SyncHarness` with the project's jobs and tasks. Open it with `with`, or `self.enterContext`.

    It takes the options of `Harness`. Virtual time starts at the real time, since `run_after` is usually
    computed from `timezone.now()`.
    """
    app = project_app()
    complete(app)
    return SyncHarness(app, **{"start": datetime.now(UTC), **options})
