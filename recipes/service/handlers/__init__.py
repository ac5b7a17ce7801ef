"""What all kinds of handlers have in common: signatures, records, hooks, and which ones a process runs.

Start with ``declaration_record.py``.
"""
