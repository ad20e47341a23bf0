"""Owns: small helpers that know nothing of jobs.
May use: only the messages.
Start at: `clock.py`.
"""
