"""Owns: the single writer of each partition, which reads commands, decides them, and commits.
May use: `core`, `log`, `inspection`, `metrics` and `util`.
Start at: `engine.py`, then `processor.py`.
"""

from tidelog.roles.engine.engine import Engine, EngineError, EngineSettings
from tidelog.roles.engine.metrics import EngineCounters
from tidelog.roles.engine.processor import ProcessorSettings

__all__ = ["Engine", "EngineCounters", "EngineError", "EngineSettings", "ProcessorSettings"]
