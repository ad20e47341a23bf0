"""Owns: `manage.py tidelog`.
May use: the same as `tidelog.django`.
Start at: `tidelog.py`.
"""
