"""Owns: the projector, which writes the log's events to Postgres; the rebuild; the outbox's relay.
May use: `tidelog_projections`, `inspection`, `core`, `log`, `metrics` and `util`.
Start at: `projector.py`.
"""

from tidelog.roles.projector.projector import AnotherLog, PositionNotInLog, Projector
from tidelog.roles.projector.rebuild import rebuild

__all__ = ["AnotherLog", "PositionNotInLog", "Projector", "rebuild"]
