"""The I/O shell around the sans-I/O core: the event loop, the disk, threads and clocks.

Start with ``driver.py``.
"""
