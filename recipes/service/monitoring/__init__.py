"""What a service reports about itself: its health, probes, metrics and problems.

Start with ``probes.py``.
"""
