"""How the library lives in the application's process: event loops, threads, forks, exit, logging and user code.

Nothing here depends on a client. Start with ``lifecycle.py``.
"""
