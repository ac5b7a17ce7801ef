"""TLS for the node: certificates, peer verification, and encrypted connections that behave like plain sockets.

    credentials = Credentials(TlsSettings(cert_file="server.crt", key_file="server.key"))
    sock = credentials.accept(accepted)
    await sock.handshake(timeout_seconds=10)
    await credentials.check(sock)           # from here on a non-blocking socket like any other

All TLS-specific work happens between accept (or connect) and the end of the handshake. HTTP, gRPC, peer messages and
snapshot transfers then get a :class:`SecureSocket` and are unaware of TLS.

This package re-exports nothing, so that ``kvctl`` can import the settings without loading asyncio.

Not here: which ports use TLS (``config``) and protocol detection (``web.listener``).

Start with ``credentials.py``.
"""
