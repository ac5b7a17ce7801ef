"""The console's listen address and access settings."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Collection
from dataclasses import dataclass, field

from kvserver.system.host_port import host_of, is_port, split_host_port


@dataclass(frozen=True, slots=True)
class Options:
    """The console's listen address and access settings.

    Attributes:
        host: The address to listen on.
        port: The port, or 0 for any free port.
        read_only: Reject all changes.
        allow_writes: Allow anonymous changes even if other machines can reach the console.
        names: Allowed host names, in addition to IP addresses and this machine's own names.
        cert_file: The PEM server certificate, or "" for plain HTTP. Changes to the file apply immediately.
        key_file: The certificate's private key.
        token: The secret that a visitor needs in order to act with the console's own credentials, or "" for none.
    """

    host: str = "127.0.0.1"
    port: int = 8379
    read_only: bool = False
    allow_writes: bool = False
    names: Collection[str] = ()
    cert_file: str = ""
    key_file: str = ""
    token: str = field(default="", repr=False)

    @property
    def is_local(self) -> bool:
        """Whether the console listens on loopback only."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    def allows_host(self, header: str) -> bool:
        """Return whether a request's ``Host`` header is allowed.

        This prevents DNS rebinding, in which a foreign site points its own host name at this machine to get same-origin
        access to the console. The attack does not work with IP addresses or known names.

        >>> [Options().allows_host(host) for host in ("127.0.0.1:8379", "[::1]:1", "localhost", "evil.example", "")]
        [True, True, True, False, False]
        """
        name = host_name(header)
        if name == "localhost" or name.endswith(".localhost") or name in {known.lower() for known in self.names}:
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return not self.is_local and name in own_names()
        return True


def host_name(header: str) -> str:
    """Return the name in a ``Host`` header, without its port.

    >>> host_name("Example.org:80"), host_name("[::1]:80"), host_name("::1")
    ('example.org', '::1', '::1')
    """
    return host_of(header.strip().lower())


def own_names() -> set[str]:
    """Return the names of this machine."""
    name = socket.gethostname().lower()
    return {name, name.partition(".")[0]} - {""}


def parse_listen(text: str) -> tuple[str, int]:
    """Parse a listen address into host and port.

    Raises:
        ValueError: The address is invalid.

    >>> parse_listen("127.0.0.1:8379"), parse_listen("[::1]:0"), parse_listen("8379")
    (('127.0.0.1', 8379), ('::1', 0), ('127.0.0.1', 8379))
    """
    host, port = split_host_port(text) if ":" in text else ("127.0.0.1", text)
    if ":" in host and not text.startswith("["):
        raise ValueError("write an IPv6 address in brackets: [::1]:8379")
    if not is_port(port):
        raise ValueError("expected an address and a port, such as 127.0.0.1:8379")
    return host or "0.0.0.0", int(port)
