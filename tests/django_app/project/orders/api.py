"""The tasks of Django 6, or those of the package before."""

from importlib import import_module

import django

_NAME = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
tasks, exceptions, signals = (import_module(_NAME + name) for name in ("", ".exceptions", ".signals"))
task = tasks.task
InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError
