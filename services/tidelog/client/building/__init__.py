"""Owns: what callers describe (jobs, schedules, workflows), and the checked commands that follow from it.
May use: `core`, and the messages. It does no I/O.
Start at: `newjob.py`.
"""
