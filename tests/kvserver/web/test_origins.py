"""Which browsers' WebSocket handshakes are admitted under a host name that could be rebound."""

import pytest

from kvserver.web.exchange import ParsedHeaders
from kvserver.web.routing import may_call


@pytest.mark.parametrize(
    ("scheme", "has_tls", "forwarded", "is_admitted"),
    [
        ("https", True, None, True),
        ("https", False, None, False),
        ("https", False, " HTTPS , http", True),
        ("https", False, "http, https", False),
        ("http", True, None, False),
    ],
)
def test_browser_needs_an_https_page_and_tls_on_its_first_hop(scheme, has_tls, forwarded, is_admitted):
    headers = ParsedHeaders()
    headers.update({"Host": "store:1", "User-Agent": "Mozilla/5.0"})
    if forwarded is not None:
        headers["X-Forwarded-Proto"] = forwarded
    nothing = frozenset()
    origin = f"{scheme}://store:1"
    assert may_call(origin, headers, is_websocket=True, has_tls=has_tls, cors=nothing, hosts=nothing) is is_admitted
