"""Connection settings, from which the console and ``kvctl`` create per-user and per-member clients."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from recipes._runtime.environment import split_endpoints
from recipes.client.client import Client, client_for
from recipes.client.transport.endpoints import Endpoint
from recipes.client.transport.settings import ChannelConfig, EmbeddedEndpoint, parse_address
from recipes.client.transport.tls import Tls, offer_http2

INVALID_TOKEN = b"nobody"
"""An invalid auth token that stops the client certificate from authenticating the user. Clusters with authentication
then require a sign-in; other clusters ignore the token, except etcd 3.5.
"""


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """Settings for connecting to the cluster.

    Attributes:
        endpoints: The members' addresses.
        timeout: The default request timeout, in seconds.
        dial_timeout: The connect timeout per endpoint, in seconds.
        tls: The TLS context, or None for plain TCP.
        http_tls: The TLS context for HTTP/1.1, needed if ``tls`` only negotiates HTTP/2. Defaults to ``tls``.
        user: The user name, or None for no authentication.
        password: The user's password.
        must_sign_in: Require a sign-in instead of authenticating by client certificate.
        base: The remaining settings, such as an auth token and keep-alives, if they come from ``kvctl``'s flags.
    """

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    timeout: float = 5.0
    dial_timeout: float = 2.0
    tls: ssl.SSLContext | None = field(default=None, repr=False)
    http_tls: ssl.SSLContext | None = field(default=None, repr=False)
    user: str | None = None
    password: str = field(default="", repr=False)
    must_sign_in: bool = False
    base: ChannelConfig | None = None

    def as_user(self, user: str, password: str) -> ClusterAccess:
        """Return a copy with another user's credentials."""
        return replace(self, user=user, password=password, must_sign_in=False)

    def client(self, endpoints: str | Sequence[str] | None = None) -> Client:
        """Return a new client, which the caller must close.

        Args:
            endpoints: The servers to connect to. Defaults to all.
        """
        chosen = self.endpoints if endpoints is None else endpoints
        addresses = split_endpoints(chosen if isinstance(chosen, str) else ",".join(chosen))
        parsed = tuple(map(self.endpoint, addresses))
        tls = self.tls
        if tls is None and any(endpoint.tls for endpoint in parsed):
            tls = Tls().context()
        config = replace(
            self.base or ChannelConfig(parsed, self.timeout, self.dial_timeout, tls_always=self.tls is not None),
            endpoints=parsed,
            tls=tls and offer_http2(tls),
            user=self.user,
            password=self.password,
        )
        if self.must_sign_in:
            config = replace(config, token=INVALID_TOKEN)
        elif self.user is not None:
            # A user who has signed in must not act with the token from --auth-jwt-token.
            config = replace(config, token=None)
        return client_for(config)

    def endpoint(self, address: str) -> Endpoint:
        """Parse a configured address or a member's URL."""
        endpoint = parse_address(address, tls=self.tls is not None, is_lenient=True)
        tls_always = self.tls is not None if self.base is None else self.base.tls_always
        return replace(endpoint, tls=True) if tls_always and not isinstance(endpoint, EmbeddedEndpoint) else endpoint
