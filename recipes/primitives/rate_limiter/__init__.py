"""Cluster-wide rate limits: a token bucket in each process, or an exact count per key in the store.

Start with ``limit.py``.
"""
