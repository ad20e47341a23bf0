"""Owns: the delivery of events to an observer's handler, with retries, dead letters and redrive.
May use: `tidelog.observer`, `handler`, `encryption`, `inspection`, `core`, `log`, `metrics` and `util`.
Start at: `observer.py`, then `delivery.py`.
"""
