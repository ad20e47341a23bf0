"""Owns: the Django app: settings, `manage.py`, the backend for tasks, and the mounted dashboard.
May use: the public names of every package.
Start at: `apps.py`, then `backend.py`.

Names are imported when they are first used, because they need different packages.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tidelog.django.asgi import with_dashboard
    from tidelog.django.backend import Backend
    from tidelog.django.project import app
    from tidelog.django.testing import harness

__all__ = ["Backend", "app", "harness", "with_dashboard"]

_MODULES = {"Backend": "backend", "app": "project", "harness": "testing", "with_dashboard": "asgi"}

if not TYPE_CHECKING:  # with this function, type checkers would accept any name

    def __getattr__(name: str) -> object:
        if name in _MODULES:
            return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
