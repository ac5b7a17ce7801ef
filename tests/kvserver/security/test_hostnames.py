"""Whose certificate it is."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from kvserver.security import hostnames


@pytest.mark.parametrize(
    ("name", "host", "fits"),
    [
        ("Example.com", "example.COM.", True),
        ("*.example.com", "x.example.com", True),
        ("*.example.com", ".example.com", False),
        ("*", "example", False),
        ("10.0.0.1", "10.0.0.1", False),
    ],
)
def test_certificate_host_names_are_matched_as_in_go(name: str, host: str, fits: bool) -> None:
    assert hostnames.is_for_host({"subjectAltName": (("DNS", name),)}, host) is fits


def test_certificate_ip_addresses_are_matched_by_value() -> None:
    certificate = {"subjectAltName": (("IP Address", "0:0:0:0:0:0:0:1"), ("IP Address", "10.0.0.1"))}
    assert hostnames.is_for_host(certificate, "::1")
    assert hostnames.is_for_host(certificate, "[::1]")
    assert hostnames.is_for_host(certificate, "::ffff:10.0.0.1")
    assert not hostnames.is_for_host(certificate, "10.0.0.2")


NAMED = {"10.0.0.1": {"m1.example.com"}, "m2.example.com": {"10.0.0.2", "10.0.0.3"}}


async def resolve(host: str) -> frozenset[str]:
    """A name service of the test's own."""
    return frozenset(NAMED.get(host, ()))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("alternatives", "address", "fits"),
    [
        ((), "10.0.0.9", True),
        ((("IP Address", "10.0.0.1"),), "10.0.0.1", True),
        ((("IP Address", "10.0.0.1"),), "10.0.0.9", False),
        ((("DNS", "m1.example.com"),), "10.0.0.1", True),
        ((("DNS", "*.example.com"),), "10.0.0.1", True),
        ((("DNS", "m2.example.com"),), "10.0.0.3", True),
        ((("DNS", "m2.example.com"),), "10.0.0.9", False),
        ((("DNS", "*.example.com"),), "10.0.0.3", False),
        ((("IP Address", "10.0.0.9"), ("DNS", "m2.example.com")), "10.0.0.2", True),
    ],
)
async def test_certificate_sans_must_match_the_peer_address(
    alternatives: tuple[tuple[str, str], ...], address: str, fits: bool
) -> None:
    assert await hostnames.is_from({"subjectAltName": alternatives}, address, resolve) is fits


@pytest.mark.asyncio
async def test_reverse_lookup_returns_aliases_and_hosts_file_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = tmp_path / "hosts"
    monkeypatch.setattr(hostnames, "HOSTS_FILE", str(hosts))
    monkeypatch.setattr(socket, "gethostbyaddr", lambda address: ("short", ["alias.example.com."], [address]))
    assert await hostnames.resolve("::1") == {"short", "alias.example.com"}
    hosts.write_text("::1 short\n\n# ::1 former\n::2 other\n0:0:0:0:0:0:0:1\tb b.example.org # remark\n")
    assert await hostnames.resolve("::1") == {"short", "alias.example.com", "b", "b.example.org"}
    assert await hostnames.is_from({"subjectAltName": (("DNS", "*.example.org"),)}, "::1", hostnames.resolve)
    assert not await hostnames.is_from({"subjectAltName": (("DNS", "*.example.net"),)}, "::1", hostnames.resolve)
