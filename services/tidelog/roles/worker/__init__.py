"""Owns: the worker, which claims jobs, runs their handlers, and reports the outcomes.
May use: `handler`, `client` and `log`.
Start at: `worker.py`, then `driver.py` and `runner.py`.
"""
