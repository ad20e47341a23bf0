"""Owns: `tidelog what-if`, which runs the recorded jobs of a queue again with other limits or slots.
May use: `inspection`, `core` and `log`.
Start at: `answer.py`. Servers call it through `process.py`, so that it never delays an engine.
"""
