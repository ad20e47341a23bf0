"""Owns: the removal of a tenant, which is all jobs, schedules and controls of one concurrency key.
May use: `lists`, and the tables.
Start at: `phases.py`.
"""
