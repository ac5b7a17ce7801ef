"""HTTP/2 and gRPC, client and server.

* ``frames``, ``errors``, ``limits``, ``messages``, ``hpack_decoder``: frame constants and builders, local and
remote errors, limits, gRPC message framing, HPACK.
* ``http2_connection`` and its subclasses in ``server_connection`` and ``client_connection``: sans-I/O state machines
that import no asyncio, socket or clock.
* Server side: ``handlers`` (methods and the handler interfaces), ``routes`` (the method table and its counters),
``request_headers`` (request parsing), ``responses`` and ``response_encoding``, ``http_call`` (non-gRPC requests).
* ``server`` and ``client``: the thin asyncio shells that other packages import.

Nothing is re-exported here, so that importing a state machine does not import asyncio.

Start with ``server.py``.
"""
