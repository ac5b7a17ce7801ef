"""A live copy of a prefix in memory, on which discovery, settings, caches and groups are built.

Start with ``prefix_mirror.py``.
"""
