"""The CLI framework: flags, settings, transport, printers and exit codes.

Start with ``invocation.py``.
"""
