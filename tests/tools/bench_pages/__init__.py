"""Writes the figures of benchmarks into ``RESULTS.md``, the manual and the README. Start with ``pages.py``."""
