"""The asynchronous client: the typed API in ``client``, and the raw protocol and failover in ``transport``.

``embedded`` starts the server of an ``embedded:PATH`` endpoint. ``kvctl`` uses it without an event loop, so this file
imports nothing.

Start with ``client.py``.
"""
