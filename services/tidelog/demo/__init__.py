"""Owns: the applications that `tidelog demo` runs.
May use: what any application may use.
Start at: `hashing.py`.
"""
