"""What an operator does to a group: pause, skip and seek.

Start with ``steering.py``.
"""
