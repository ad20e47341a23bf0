"""The engine is the single writer of each partition. It reads commands, decides them, and commits."""

from tidelog.roles.engine.counters import EngineCounters
from tidelog.roles.engine.engine import Engine, EngineError, EngineSettings
from tidelog.roles.engine.processor import ProcessorSettings

__all__ = ["Engine", "EngineCounters", "EngineError", "EngineSettings", "ProcessorSettings"]
