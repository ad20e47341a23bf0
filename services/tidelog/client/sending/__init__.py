"""Owns: the way of a command to the log, and the way of its reply back.
May use: `building`, `encryption` and `log`.
Start at: `dispatcher.py`, then `exchange.py`.
"""
