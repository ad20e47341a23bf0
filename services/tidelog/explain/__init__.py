"""Owns: answers about jobs: why one waits, what they did, and what repairs or other limits would change.
May use: `inspection`, `core`, `log`, and the tables. It only reads.
Start at: `why/`.
"""
