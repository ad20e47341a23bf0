"""Django's API for tasks: `django.tasks`, or the package django-tasks if the project uses that."""

import json
import re
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

_IS_PACKAGE: Final = django.VERSION < (6,) or (
    settings.configured and "django_tasks" in settings.INSTALLED_APPS
)
if _IS_PACKAGE and find_spec("django_tasks") is None:
    raise ImproperlyConfigured("Before Django 6, Tidelog's backend needs a package: pip install django-tasks")
if _IS_PACKAGE and re.match(r"0\.(\d|1[01])\b", _version := import_module("django_tasks").__version__):
    raise ImproperlyConfigured(
        f"Tidelog's backend needs django-tasks 0.12 or later. Upgrade from {_version}."
    )


def _module(name: str) -> Any:
    return import_module(f"{'django_tasks' if _IS_PACKAGE else 'django.tasks'}{name}")


_module(".checks")
_base, _exceptions = _module(".base"), _module(".exceptions")
_normalize_json = _base.normalize_json

signals: Final = _module(".signals")
task_backends: Final = _module("").task_backends
BaseTaskBackend: Any = _module(".backends.base").BaseTaskBackend
Task: Any = _base.Task
TaskContext: Any = _base.TaskContext
TaskError: Any = _base.TaskError
TaskResult: Any = _base.TaskResult
TaskResultStatus: Any = _base.TaskResultStatus
InvalidTask: Any = _exceptions.InvalidTaskError if _IS_PACKAGE else _exceptions.InvalidTask
TaskResultDoesNotExist: Any = _exceptions.TaskResultDoesNotExist


def as_json(value: object) -> Any:
    """A value as it comes back from JSON. Raises `TypeError` or `ValueError`, as Django's backends do."""
    return json.loads(json.dumps(_normalize_json(value), allow_nan=False))


def update(result: Any, **fields: object) -> None:
    """Change a `TaskResult`, which is frozen."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)
