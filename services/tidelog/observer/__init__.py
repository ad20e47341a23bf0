"""Owns: what an application's observers use: their definition and context, ready-made ones, and status.
May use: `handler`, `encryption`, `inspection` and `log`. `roles.observer` runs them.
Start at: `definition.py`.
"""
