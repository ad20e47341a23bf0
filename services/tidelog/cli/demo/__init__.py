"""Owns: `tidelog demo`, which runs the applications of `tidelog.demo` and checks the results.
May use: the same as `cli`.
Start at: `run.py`.
"""
