"""Owns: sending commands to the log, and receiving their replies.
May use: `building`, `encryption` and `log`.
Start at: `dispatcher.py`, then `exchange.py`.
"""
