"""Worker pools: a queue with progress reports and results.

Start with ``work.py``.
"""
