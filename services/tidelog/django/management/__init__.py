"""Owns: the commands of `manage.py`.
May use: the same as `tidelog.django`.
Start at: `commands/tidelog.py`.
"""
