"""Operating system support for the server and ``kvctl``: processes, clocks, memory limits and input files.

Start with ``processes.py``.
"""
