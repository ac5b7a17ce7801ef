"""How a member passes messages to a handler: singly, in a series, or in batches. Start with ``delivery.py``.

Start with ``delivery.py``.
"""
