"""The sans-I/O core of a member: no event loop, sockets, clocks, threads, files or randomness.

Start with ``engine.py``.
"""
