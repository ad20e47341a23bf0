"""The projector, which writes the events in the log to Postgres, and the rebuild of its tables."""

from tidelog.roles.projector.projector import AnotherLog, PositionNotInLog, Projector
from tidelog.roles.projector.rebuild import rebuild

__all__ = ["AnotherLog", "PositionNotInLog", "Projector", "rebuild"]
