"""Owns: answers about jobs and queues: why a job waits, and what repairs or other limits would change.
May use: `inspection`, `core`, `log`, and the tables. It only reads.
Start at: `why/`.
"""
