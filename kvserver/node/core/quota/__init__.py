"""The storage quota: accounting, admission control, the reserve, and compaction under space pressure.

Start with ``manager.py``.
"""
