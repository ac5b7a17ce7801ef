"""How a member passes messages to its handler: one by one, in a series, or in batches.

Start with ``delivery.py``.
"""
