"""`SHOP_SETTINGS` has further settings, as JSON."""

import json
import os
import sys
from pathlib import Path

import django

from tidelog import Retry

if os.environ.get("SHOP_DRIVER") == "psycopg2":
    sys.modules["psycopg"] = None  # Django would prefer it

if "mysql" in os.environ.get("SHOP_SETTINGS", ""):
    import pymysql

    pymysql.install_as_MySQLdb()

BASE_DIR = Path(__file__).parents[1]
SECRET_KEY = "only for tests"  # noqa: S105
ALLOWED_HOSTS = ["shop", "127.0.0.1"]
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "orders",
    "tidelog.django",
]
MIGRATION_MODULES = {"orders": None}
_TASKS = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
TASKS = {
    "default": {"BACKEND": "tidelog.django.Backend", "QUEUES": ["default", "mail"]},
    "patient": {"BACKEND": "tidelog.django.Backend", "OPTIONS": {"RETRY": Retry(3, [60]), "TIMEOUT": 5}},
    "twice": {"BACKEND": "tidelog.django.Backend", "OPTIONS": {"retry": Retry(2, [0], retry_on=Exception)}},
    "anywhere": {"BACKEND": "tidelog.django.Backend", "QUEUES": []},
    "inline": {"BACKEND": f"{_TASKS}.backends.immediate.ImmediateBackend", "QUEUES": []},
}

_given = json.loads(os.environ.get("SHOP_SETTINGS", "{}"))
_sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "shop.sqlite3"}
DATABASES = {
    "default": _given.pop("DATABASE", _sqlite) | {"ATOMIC_REQUESTS": True, "CONN_MAX_AGE": 60},
    "archive": _sqlite | {"NAME": BASE_DIR / "archive.sqlite3"},
}
DATABASE_ROUTERS = ["orders.routers.Router"]
globals().update(_given)
