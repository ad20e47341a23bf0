"""Owns: lists of the jobs that match some filters, and actions on all of them.
May use: `building`, `sending`, and the tables.
Start at: `job_query.py`.
"""
