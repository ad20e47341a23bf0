"""Owns: what the jobs of a period did, and the totals of each concurrency key. It needs only the log.
May use: `inspection`, `log` and `util`.
Start at: `reading.py`.
"""
