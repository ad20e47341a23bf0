"""The permissions of the dashboard. Django attaches permissions to a model; this one has no table."""

from typing import Any, Final

from django.db import models

from tidelog.monitor.security.access import Scope

PERMISSIONS: Final = tuple((scope.value, f"Has the scope {scope}") for scope in Scope)
"""The migration uses them too, so a new scope needs none: `migrate` creates missing permissions."""


class _NoRows(models.Manager):
    """`dumpdata` reads unmanaged models too."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Dashboard(models.Model):
    """Has a permission for each scope of the monitor, such as `tidelog.view`."""

    objects = _NoRows()

    class Meta:
        managed = False
        base_manager_name = "objects"
        default_permissions = ()
        permissions = PERMISSIONS

    def __str__(self) -> str:
        return "Tidelog's dashboard"
