"""The server behind ``embedded:PATH`` endpoints: a program that clients start, and that exits after the last of them.

``kvserver.system.embedded_files`` describes the protocol between the two.

Start with ``lifecycle.py``.
"""
