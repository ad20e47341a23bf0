"""Owns: all that changes aiokafka or uses its private names, since it has no public interface for this.
May use: `refusals.py`, `throttling.py` and `tokens.py` of `kafka`, and `port.py` and `traffic.py` of `log`.
Start at: `client.py`, then `lifecycle.py`.
"""
