"""TLS connections of the httpx transports with HTTP/2, and with the caller's own inner transport."""

from __future__ import annotations

import ssl
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import grpc
import pytest
import trustme

from recipes import sync
from tests.recipes.integrations.conftest import register


@pytest.mark.parametrize("library", ["httpx", "httpx2"])
@pytest.mark.parametrize("has_inner_transport", [False, True])
def test_httpx_http2_connection_is_reused_only_for_the_same_service(
    cluster: sync.Client, library: str, has_inner_transport: bool
) -> None:
    httpx = import_module(library)
    ca = trustme.CA()
    leaf = ca.issue_cert("search")
    echo = grpc.unary_unary_rpc_method_handler(lambda request, context: context.peer().encode())
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("t.Peer", {"Get": echo})])
    credentials = grpc.ssl_server_credentials([(leaf.private_key_pem.bytes(), leaf.cert_chain_pems[0].bytes())])
    address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
    for service in ("search", "payments"):
        register(cluster, address, service=service)
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ca.configure_trust(trust)
    options = {"verify": trust, "http2": True, "limits": httpx.Limits(keepalive_expiry=None)}
    if has_inner_transport:
        options = {"transport": httpx.HTTPTransport(**options)}
    transport = import_module(f"recipes.integrations.{library}").Transport(cluster, **options)
    headers = {"content-type": "application/grpc", "te": "trailers"}
    server.start()
    try:
        with httpx.Client(transport=transport, headers=headers, timeout=60) as http:
            first = http.post("https://search/t.Peer/Get", content=bytes(5))
            for host in ("payments", address):
                with pytest.raises(httpx.ConnectError, match="not valid for"):
                    http.post(f"https://{host}/t.Peer/Get", content=bytes(5))
            second = http.post("https://search/t.Peer/Get", content=bytes(5))
    finally:
        server.stop(None).wait()
    assert first.http_version == "HTTP/2"
    assert b"127.0.0.1" in first.content
    # Both responses name the same client port, so the connection was reused.
    assert second.content == first.content
