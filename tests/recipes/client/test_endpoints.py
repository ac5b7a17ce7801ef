from __future__ import annotations

import pytest

from recipes.client.transport.endpoints import Endpoint, parse_endpoints


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:2379", [Endpoint("127.0.0.1", 2379)]),
        ("a:1,b:2", [Endpoint("a", 1), Endpoint("b", 2)]),
        (" a:1 , b:2 ,", [Endpoint("a", 1), Endpoint("b", 2)]),
        ("a:1 b:2\n", [Endpoint("a", 1), Endpoint("b", 2)]),
        ("0:1,1a:2", [Endpoint("0", 1), Endpoint("1a", 2)]),
        ("http://a:1/", [Endpoint("a", 1)]),
        ("https://a:1", [Endpoint("a", 1, tls=True)]),
        ("a", [Endpoint("a", 2379)]),
        ("[::1]:5", [Endpoint("::1", 5)]),
        (["a:1", "b:2,c:3"], [Endpoint("a", 1), Endpoint("b", 2), Endpoint("c", 3)]),
    ],
)
def test_parse_endpoints_accepts_common_formats(text: str | list[str], expected: list[Endpoint]) -> None:
    assert list(parse_endpoints(text)) == expected


@pytest.mark.parametrize(
    "text",
    ["", ",", "a:b", "a:70000", "ftp://a:1", "http://a:1/path", "http://u@a:1", "http://", "a:1?query", "a:1#part"],
)
def test_parse_endpoints_rejects_a_malformed_address(text: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        parse_endpoints(text)


@pytest.mark.parametrize("text", ["39769", "http://39769/", "a:1,39769", "a: 39769", "2379:39769"])
def test_parse_endpoints_rejects_a_numeric_host(text: str) -> None:
    with pytest.raises(ValueError, match=r'has a number for a host.*"127\.0\.0\.1:39769"'):
        parse_endpoints(text)
