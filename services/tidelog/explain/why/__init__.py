"""The answers of `tidelog why`, from Postgres and the log: why a job is not running, and why it was late."""

from tidelog.explain.why.answer import Reason, ReasonCode, Why
from tidelog.explain.why.asking import ask_why
from tidelog.explain.why.past import ask_timeline
from tidelog.explain.why.timeline import TimeKind, Timeline, TimePart

__all__ = ["Reason", "ReasonCode", "TimeKind", "TimePart", "Timeline", "Why", "ask_timeline", "ask_why"]
