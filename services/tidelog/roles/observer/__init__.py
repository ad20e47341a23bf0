"""Owns: the delivery of events to an observer's handler, with retries, dead letters and redrive.
May use: `tidelog.observer`, `inspection`, and the log's port.
Start at: `observer.py`, then `delivery.py`.
"""
