"""Owns: who may see and do what, and the checks that every request passes first.
May use: `connections.py` and `problems.py`.
Start at: `gate.py`, then `access.py`.
"""
