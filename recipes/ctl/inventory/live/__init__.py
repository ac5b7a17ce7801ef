"""A catalog that follows the store, and the statistics and metrics that are computed from it.

Start with ``live_catalog.py``.
"""
