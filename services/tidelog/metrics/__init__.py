"""Owns: the name and meaning of each Prometheus metric, and their endpoint with its health probes.
May use: the log's port and the projections' histogram buckets. Only `serving.py` needs `prometheus_client`.
Start at: `definitions.py`.
"""
