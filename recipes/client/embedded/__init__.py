"""The clients' side of ``embedded:PATH`` endpoints, shared by the library and ``kvctl``.

The server is a program, ``kvserver.embedded``; ``kvserver.system.embedded_files`` describes the protocol.

Start with ``user.py``.
"""
