"""The library's event loops and threads, and how they work with the application's threads, forks and gevent.

Start with ``background.py``.
"""
