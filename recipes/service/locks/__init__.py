"""A service's locks: ``svc.lock`` for a block, and ``@svc.locked`` for a function.

Start with ``service_lock.py``.
"""
