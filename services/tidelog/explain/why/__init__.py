"""Owns: `tidelog why`: why a job is not running, and why it was late.
May use: `inspection`, `core`, `log`, and the tables.
Start at: `asking.py`, then `reasons.py` and `holds.py`.
"""

from tidelog.explain.why.answer import Reason, ReasonCode, Why
from tidelog.explain.why.asking import ask_timeline, ask_why
from tidelog.explain.why.timeline import TimeKind, Timeline, TimePart

__all__ = ["Reason", "ReasonCode", "TimeKind", "TimePart", "Timeline", "Why", "ask_timeline", "ask_why"]
