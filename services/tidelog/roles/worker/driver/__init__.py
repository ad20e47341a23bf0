"""Owns: the worker's decisions: what to claim, renew, start, stop and report.
May use: `driver_port.py`, `announcement.py`, `outcomes.py`, `settings.py` and `dispatch.py`; no I/O or clock.
Start at: `driver.py`, then `claims.py` and `attempts.py`.
"""
