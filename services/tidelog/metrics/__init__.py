"""Owns: the name and meaning of each Prometheus metric, and their endpoint.
May use: `util`. Roles import it only if they serve metrics.
Start at: `definitions.py`.
"""
