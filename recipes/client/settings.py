"""How to reach the servers: one value, from which every connection of a client is made, on whatever loop."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from recipes.client.endpoints import Endpoint, parse_endpoints
from recipes.client.tls import Tls, offer_http2, reloading_context


@dataclass(frozen=True, slots=True)
class SocketFile(Endpoint):
    """A server behind a Unix socket, as ``kvctl`` takes them.

    Attributes:
        path: The socket.
    """

    path: str = ""

    def __str__(self) -> str:
        return self.path


@dataclass(frozen=True, slots=True)
class ChannelConfig:
    """How to reach the servers.

    Attributes:
        endpoints: The servers.
        timeout_seconds: Deadline of a call that names none.
        dial_timeout_seconds: How long connecting to one endpoint may take.
        tls: Context for TLS that offers HTTP/2, None when no endpoint needs it.
        tls_always: Use TLS for every endpoint, not only for those whose address says ``https``.
        server_name: The name that certificates have to show, if not the host of the address.
        user: Name to authenticate with, None for no authentication.
        password: The user's password.
        token: What calls carry as long as no user has authenticated, None for nothing.
        keepalive: Seconds until a silent server is pinged, and then given up; None for the usual ones.
    """

    endpoints: tuple[Endpoint, ...]
    timeout_seconds: float = 5.0
    dial_timeout_seconds: float = 2.0
    tls: ssl.SSLContext | None = field(default=None, repr=False)
    tls_always: bool = False
    server_name: str | None = None
    user: str | None = None
    password: str = field(default="", repr=False)
    token: bytes | None = None
    keepalive: tuple[float, float] | None = None

    @classmethod
    def parse(
        cls,
        endpoints: str | Sequence[str],
        *,
        timeout: float = 5.0,
        dial_timeout: float = 2.0,
        tls: Tls | ssl.SSLContext | None = None,
        user: str | None = None,
        password: str = "",
    ) -> ChannelConfig:
        """Make a configuration from addresses as people write them.

        Raises:
            ValueError: an address, a timeout or a certificate makes no sense.
        """
        if timeout <= 0 or dial_timeout <= 0:
            raise ValueError(f"timeout ({timeout}) and dial_timeout ({dial_timeout}) must be above 0 seconds")
        if password and not user:
            raise ValueError("password= needs user=, the name that it belongs to")
        parsed = parse_endpoints(endpoints)
        name = None
        always = tls is not None
        if isinstance(tls, Tls):
            name = tls.server_name
            tls = reloading_context(tls)
        elif tls is None and any(endpoint.tls for endpoint in parsed):
            tls = Tls().context()
        elif tls is not None and not isinstance(tls, ssl.SSLContext):
            raise TypeError(f"tls={tls!r}: give Tls(ca=..., cert=..., key=...) or an ssl.SSLContext")
        return cls(parsed, timeout, dial_timeout, tls and offer_http2(tls), always, name, user, password)

    def only(self, endpoint: str | Endpoint) -> ChannelConfig:
        """Return the same for one endpoint."""
        return replace(self, endpoints=(endpoint,) if isinstance(endpoint, Endpoint) else parse_endpoints(endpoint))

    def tls_for(self, endpoint: Endpoint) -> ssl.SSLContext | None:
        """Return the context for an endpoint, None for plain TCP."""
        return self.tls if self.tls_always or endpoint.tls else None
