"""The state of a shard's messages at its owner. No module here uses the event loop, the clock or the store.

Start with ``backlog.py``.
"""
