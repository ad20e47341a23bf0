"""Owns: the running of handlers, on the application's event loop or in threads.
May use: what the worker may use, but not `driver/`. The two exchange the messages of `driver_port.py`.
Start at: `runner.py`, then `execution.py` and `endings.py`.
"""
