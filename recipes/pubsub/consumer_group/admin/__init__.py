"""What an operator does to a group: pause, skip, seek, and retry its dead letters.

Start with ``group_admin.py``.
"""
