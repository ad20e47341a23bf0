"""Owns: the four kinds of process: engine, worker, projector and observer.
May use: `core`, `log`, `inspection`, `metrics`, and what applications use. The roles meet only in the log.
Start at: `engine/`.
"""
