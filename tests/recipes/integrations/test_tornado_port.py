"""The port of ``serve`` is bound early, and listens only on request."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from recipes.integrations.tornado import _port
from tests.support.platforms import needs_linux


def option(bound: socket.socket, level: int, name: int) -> bool:
    return bool(bound.getsockopt(level, name))


@needs_linux("the socket options of Linux")
def test_bound_socket_is_set_up_as_tornados_and_listens_only_on_request():
    (bound,) = _port.bind("shop", "127.0.0.1", 0)
    with bound:
        assert bound.getsockname()[0] == "127.0.0.1"
        assert option(bound, socket.SOL_SOCKET, socket.SO_REUSEADDR)
        assert not bound.getblocking()
        assert not option(bound, socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        _port.listen("shop", [bound])
        assert option(bound, socket.SOL_SOCKET, socket.SO_ACCEPTCONN)


@pytest.fixture
def ipv6_socket(monkeypatch) -> Mock:
    """The socket that ``bind`` creates for a host that has only an IPv6 address."""
    bound = Mock(family=socket.AF_INET6, getsockname=lambda: ("::1", 8080, 0, 0))
    listener = Mock(wraps=bound, family=bound.family, __enter__=Mock(), __exit__=Mock(return_value=False))
    monkeypatch.setattr(_port, "bind_sockets", lambda _port, _address: [listener])
    monkeypatch.setattr(_port, "socket", SimpleNamespace(**{**vars(socket), "socket": lambda _family: bound}))
    return bound


def test_ipv6_socket_leaves_the_ipv4_port_to_its_own_socket(ipv6_socket):
    assert _port.bind("shop", "", 8080) == [ipv6_socket]
    ipv6_socket.setsockopt.assert_called_with(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)


@pytest.mark.parametrize(
    ("address", "number", "message"),
    [
        ("", errno.EADDRINUSE, "on port 8080: reason; stop the program that uses it,"),
        ("::1", errno.EADDRNOTAVAIL, "on port 8080 of ::1: reason; check address=,"),
    ],
    ids=["in use", "wrong address"],
)
def test_failed_bind_closes_its_socket_and_names_the_remedy(ipv6_socket, address, number, message):
    ipv6_socket.bind.side_effect = OSError(number, "reason")
    with pytest.raises(OSError, match=message) as raised:
        _port.bind("shop", address, 8080)
    assert raised.value.errno == number
    ipv6_socket.close.assert_called_once_with()


def test_failure_to_listen_names_the_address(ipv6_socket):
    ipv6_socket.listen.side_effect = OSError(errno.EADDRINUSE, "reason")
    with pytest.raises(OSError, match="service 'shop' cannot listen on port 8080 of ::1"):
        _port.listen("shop", [ipv6_socket])
