"""Member startup: opening the data directory, bootstrapping or joining a cluster, and assembling the engine.

Start with ``assembly.py``.
"""
