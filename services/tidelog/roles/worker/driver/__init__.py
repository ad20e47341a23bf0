"""Owns: the worker's decisions: what to claim, renew, start, stop and report.
May use: `driver_port.py`, `outcomes.py`, `settings.py` and `dispatch.py`, but no I/O, thread or clock.
Start at: `driver.py`, then `claims.py` and `attempts.py`.
"""
