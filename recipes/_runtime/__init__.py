"""How the library runs inside the application's process: event loops, threads, forks, exit, logging and user code.

Nothing here depends on a client. Start with ``lifecycle.py``.
"""
