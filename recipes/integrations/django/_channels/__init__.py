"""The parts of the channel layer: the channels of a process's consumers, and the named channels of workers.

Start with ``router.py``.
"""
