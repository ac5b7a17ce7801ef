"""Tasks that run once per cluster.

Start with ``once.py``.
"""
