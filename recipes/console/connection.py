"""Connection settings, from which the console creates per-user and per-member clients."""

from __future__ import annotations

import random
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from recipes.client.client import Client
from recipes.client.core import Core
from recipes.client.settings import ChannelConfig

INVALID_TOKEN = b"nobody"
"""An invalid auth token that stops the client certificate from authenticating the user. Clusters with authentication
then require a sign-in; other clusters ignore the token, except etcd 3.5.
"""


@dataclass(frozen=True, slots=True)
class Connection:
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
    """

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    timeout: float = 5.0
    dial_timeout: float = 2.0
    tls: ssl.SSLContext | None = field(default=None, repr=False)
    http_tls: ssl.SSLContext | None = field(default=None, repr=False)
    user: str | None = None
    password: str = field(default="", repr=False)
    must_sign_in: bool = False

    def as_user(self, user: str, password: str) -> Connection:
        """Return a copy with another user's credentials."""
        return replace(self, user=user, password=password, must_sign_in=False)

    def client(self, endpoints: str | Sequence[str] | None = None) -> Client:
        """Return a new client, which the caller must close.

        Args:
            endpoints: The servers to connect to. Defaults to all.
        """
        config = ChannelConfig.parse(
            self.endpoints if endpoints is None else endpoints,
            timeout=self.timeout,
            dial_timeout=self.dial_timeout,
            tls=self.tls,
            user=self.user,
            password=self.password,
        )
        if self.must_sign_in:
            config = replace(config, token=INVALID_TOKEN)
        return Client(_core=Core(config, random.Random()))
