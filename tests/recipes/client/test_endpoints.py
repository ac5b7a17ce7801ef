from __future__ import annotations

import pytest

from recipes import Client
from recipes._runtime.endpoint_syntax import parse_endpoint
from recipes._runtime.environment import endpoints_conflict, is_default_endpoint, names_two_clusters, split_endpoints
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


@pytest.mark.parametrize("password", ["xyz", "xyz,xyz", "xyz xyz", "xyz@xyz", "//xyz#xyz", "987,987", "[xyz]:xyz"])
@pytest.mark.parametrize(
    "form", ["http://ada:{}@a:1", "ada:x{}@a", "redis://:{}@a", "http://b:2,https://ada:{0}@a:1 http://ada:{0}@c"]
)
def test_endpoint_with_a_login_is_rejected_without_showing_the_password(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, form: str, password: str
) -> None:
    monkeypatch.setenv("KVCTL_ENDPOINTS", form.format(password))
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "other:1")
    with pytest.raises(ValueError, match=r':<secret>@a.* is invalid: write "host:port".*KVCTL_USER') as raised:
        Client.from_env()
    for message in (str(raised.value), *caplog.messages):
        assert "xyz" not in message
        assert "987" not in message


@pytest.mark.parametrize(
    "text", ["unix:///run/user@1/kv.sock", "a:1 unix:///run/user@1/kv.sock", "embedded:/home/ada@shop/data"]
)
def test_path_of_an_endpoint_may_contain_an_at_sign(text: str) -> None:
    *_, endpoint = Client(text)._core.config.endpoints
    assert "@" in str(endpoint)


@pytest.mark.parametrize("valid", ["b:2", "b", "[::1]", "https://[::1]:2", "unix:///run/a:b@c"])
def test_list_of_kvctl_keeps_a_valid_endpoint_beside_one_with_a_login(valid: str) -> None:
    assert split_endpoints(f"{valid},http://ada:xyz@a:1") == [valid, "http://ada:<secret>@a:1"]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("http://b:2/xyz@d", ["http://b:2/<secret>@d"]),
        ("ada:123/xyz@xyz/xyz@a:1", ["ada:123/<secret>@a:1"]),
        ("http://ada:123,xyz@a:1", ["http://ada:123", "<secret>@a:1"]),
        ("b:2,https://xyz@a:1", ["b:2", "https://<secret>@a:1"]),
    ],
)
def test_list_of_kvctl_hides_what_may_be_a_token_or_the_rest_of_a_password(text: str, shown: list[str]) -> None:
    assert split_endpoints(text) == shown


@pytest.mark.parametrize("text", ["https://xyz@a:1", "xyz@a", "https://xyz/xyz@a:1"])
def test_endpoint_with_a_token_is_rejected_without_showing_it(text: str) -> None:
    with pytest.raises(ValueError, match=r"<secret>@a.*KVCTL_USER") as raised:
        Client(text)
    assert "xyz" not in str(raised.value)


@pytest.mark.parametrize("text", ["http://ada:xyz@a:1", "ada:xyz,xyz@a:1", "http://ada:xyz/xyz@a,http://ada:xyz@b"])
def test_list_of_kvctl_is_rejected_if_every_endpoint_has_a_login(text: str) -> None:
    with pytest.raises(ValueError, match="KVCTL_USER") as raised:
        split_endpoints(text)
    assert "xyz" not in str(raised.value)


@pytest.mark.parametrize("password", ["xyz,xyz", "xyz xyz xyz"])
def test_list_of_kvctl_hides_a_password_that_contains_a_separator(password: str) -> None:
    assert split_endpoints(f"b:2,http://ada:{password}@a:1,c:3") == ["b:2", "http://ada:<secret>@a:1", "c:3"]
    with pytest.raises(ValueError, match=r"ada:<secret>@a:1.*KVCTL_USER"):
        split_endpoints(f"http://ada:{password}@a:1")


@pytest.mark.parametrize("text", ["::1", "::1:2379", "[::1", "[::1]x", "a:٣", ":1", "unix:///run/kv.sock"])
def test_parse_endpoints_rejects_an_ambiguous_address_and_a_unix_socket(text: str) -> None:
    with pytest.raises(ValueError, match="is invalid"):
        parse_endpoints(text)


def test_endpoint_ignores_letter_case_except_in_an_ipv6_zone() -> None:
    assert parse_endpoints("HTTPS://Store,[fe80::1%Eth0]") == (
        Endpoint("store", 2379, True),
        Endpoint("fe80::1%Eth0", 2379),
    )


@pytest.mark.parametrize("text", ["127.0.0.1", "localhost", "http://LOCALHOST/"])
def test_endpoint_without_a_port_names_the_same_server_as_with_the_default_port(text: str) -> None:
    environ = {"KVCTL_ENDPOINTS": text, "ETCDCTL_ENDPOINTS": "127.0.0.1:2379"}
    assert is_default_endpoint(text)
    assert not names_two_clusters(environ)
    assert not endpoints_conflict(environ)
    assert names_two_clusters(environ | {"ETCDCTL_ENDPOINTS": "127.0.0.1:2479"})


@pytest.mark.parametrize(
    "text", ["unix:/run/kv.sock", "run/kv.sock", "./data", "http:/a:1", "http//a:1", "htps://a", "https://to/ken@a:1"]
)
def test_kvctl_does_not_take_the_start_of_a_mistyped_endpoint_for_a_host(text: str) -> None:
    with pytest.raises(ValueError, match="is invalid"):
        parse_endpoint(text, is_lenient=True)


@pytest.mark.parametrize("text", ["::1:2479", "tcp://[::1]:2479", "http://::1:2479/path"])
def test_only_kvctl_accepts_an_irregular_endpoint_with_a_port(text: str) -> None:
    assert parse_endpoint(text, is_lenient=True) == ("::1", 2479, False, None)
    with pytest.raises(ValueError, match="is invalid"):
        parse_endpoint(text)
