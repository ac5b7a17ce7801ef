"""The consumer's side of a queue: claims items, waits for more, and runs the worker loop.

Start with ``consumer.py``.
"""
