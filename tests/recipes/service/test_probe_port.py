"""Which socket a ``probes=`` argument opens."""

from __future__ import annotations

import errno
import socket
from unittest.mock import Mock

import pytest

from recipes.service.monitoring import probe_port
from recipes.service.monitoring.probe_port import ProbePortError, listen, parse_address
from tests.support.processes import free_port


@pytest.fixture
def sockets(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for the module ``socket``, so that no test listens on the machine's public interfaces."""
    sockets = Mock(AF_INET=socket.AF_INET, AF_INET6=socket.AF_INET6)
    monkeypatch.setattr(probe_port, "socket", sockets)
    return sockets


@pytest.mark.parametrize(
    ("address", "expected"),
    [(1, ("", 1)), (":65535", ("", 65535)), ("localhost:80", ("localhost", 80)), ("[::1]:80", ("::1", 80))],
)
def test_address_is_a_valid_port_with_an_optional_host(address: int | str, expected: tuple[str, int]) -> None:
    assert parse_address(address) == expected


@pytest.mark.parametrize("address", [0, 65536, "localhost"])
def test_address_without_a_valid_port_is_rejected(address: int | str) -> None:
    with pytest.raises(ValueError, match="expected a port"):
        parse_address(address)


@pytest.mark.parametrize(
    ("address", "has_dual_stack", "family", "is_dual_stack"),
    [
        (9464, True, socket.AF_INET6, True),
        (9464, False, socket.AF_INET, False),
        ("127.0.0.1:9464", True, socket.AF_INET, False),
        ("[::1]:9464", True, socket.AF_INET6, False),
    ],
)
def test_only_a_port_without_a_host_listens_on_both_ip_versions(
    sockets: Mock, address: int | str, has_dual_stack: bool, family: int, is_dual_stack: bool
) -> None:
    sockets.has_dualstack_ipv6.return_value = has_dual_stack
    listen(address)
    assert sockets.create_server.call_args.kwargs == {"family": family, "dualstack_ipv6": is_dual_stack}


@pytest.mark.parametrize(
    ("number", "advice"), [(errno.EADDRINUSE, "stop the program that uses it"), (errno.EADDRNOTAVAIL, "check the host")]
)
def test_error_names_the_address_once_with_the_cause_and_a_remedy(sockets: Mock, number: int, advice: str) -> None:
    sockets.create_server.side_effect = OSError(number, "No luck (while attempting to bind on address ('db', 80))")
    with pytest.raises(ProbePortError) as caught:
        listen("db:80")
    assert caught.value.errno == number
    assert caught.value.strerror == f"cannot serve the probes at db:80: No luck; {advice}, or choose another port"


def test_listener_does_not_block_its_event_loop() -> None:
    with listen(f"127.0.0.1:{free_port()}") as listener:
        assert not listener.getblocking()
