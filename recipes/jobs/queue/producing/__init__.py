"""The producer's side of a queue: enqueues each item exactly once, within the queue's capacity.

Start with ``producer.py``.
"""
