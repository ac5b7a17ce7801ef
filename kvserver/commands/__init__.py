"""Subcommands of ``kvserver`` and the helper processes that it starts.

Start with ``cert.py``.
"""
