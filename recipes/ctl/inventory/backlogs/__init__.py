"""Queues, worker pools and topics: their sizes, and whether their consumers make progress.

Start with ``backlog.py``.
"""
