"""Owns: the steps, waits and calls of handlers.
Start at: `strict/`.
"""
