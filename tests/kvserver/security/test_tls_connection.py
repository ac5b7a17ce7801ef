"""TLS without a socket: the same bytes come out, however the encrypted ones are cut."""

from __future__ import annotations

import ssl

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvserver.security.tls_connection import TlsConnection
from tests.support.certificates import Pair, TestAuthority


def server_context(pair: Pair) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    context.num_tickets = 0
    return context


def connect(server: ssl.SSLContext, client: ssl.SSLContext) -> tuple[TlsConnection, TlsConnection]:
    """Return a server's and a client's machine after their handshake."""
    ours = TlsConnection(server, server_side=True)
    theirs = TlsConnection(client, server_side=False, server_name="localhost")
    done = theirs.handshake()
    while not done:
        ours.handshake(theirs.output())
        done = theirs.handshake(ours.output())
    assert ours.handshake(theirs.output())
    return ours, theirs


@pytest.fixture(scope="module")
def contexts(authority: TestAuthority) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    return server_context(authority.server()), authority.context()


@settings(max_examples=30)
@given(messages=st.lists(st.binary(min_size=1, max_size=40_000), max_size=5), data=st.data())
def test_tls_decryption_is_independent_of_how_input_is_split(
    contexts: tuple[ssl.SSLContext, ssl.SSLContext], messages: list[bytes], data: st.DataObject
) -> None:
    ours, theirs = connect(*contexts)
    encrypted = b"".join(theirs.encrypt(message) for message in messages) + theirs.close_notify()
    cuts = sorted(data.draw(st.lists(st.integers(0, len(encrypted)), max_size=6)))
    pieces = [encrypted[start:end] for start, end in zip([0, *cuts], [*cuts, len(encrypted)], strict=True)]
    assert b"".join(ours.decrypt(piece) for piece in pieces if piece) == b"".join(messages)
    assert ours.is_ended


def test_tls_decryption_raises_ssl_error_on_a_changed_byte(contexts: tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    ours, theirs = connect(*contexts)
    encrypted = bytearray(theirs.encrypt(b"hello"))
    encrypted[-1] ^= 1
    with pytest.raises(ssl.SSLError):
        ours.decrypt(bytes(encrypted))


def test_tls_connection_exposes_the_peers_certificates(authority: TestAuthority) -> None:
    context = server_context(authority.server())
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(authority.file)
    client = authority.client("deploy")
    ours, theirs = connect(context, authority.context(client))
    assert ours.certificates()[0] == ssl.PEM_cert_to_DER_cert(client.cert.read_text())
    assert dict(ours.certificate)["subject"] == ((("commonName", "deploy"),),)
    assert len(theirs.certificates()) >= 1
