"""What the readers of a configuration store about themselves: their schema, status and rejections.

Start with ``reports.py``.
"""
