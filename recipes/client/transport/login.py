"""The auth token of a channel: getting it, renewing it, and the metadata that carries it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.wire.client import GrpcConnection, GrpcError
from recipes._runtime.error_classification import AUTH_DISABLED_TEXT, is_definite_failure, needs_failover
from recipes._runtime.lifecycle import mark_retrieved, result_of, start_detached
from recipes.client.transport.settings import ChannelConfig
from recipes.errors import client_error, protocol_code

_AUTHENTICATE = b"/etcdserverpb.Auth/Authenticate"

Metadata = tuple[tuple[bytes, bytes], ...]

_WITH_LEADER: Metadata = ((b"hasleader", b"true"),)
"""Makes a member without a leader reject the call immediately instead of letting it time out."""


class Login:
    """Exchanges the configured credentials for a token.

    Args:
        config: The credentials, or a ready-made token.
        leave: Makes the channel stop using a connection on which the token could not be renewed.

    Attributes:
        token: The current token, if any.
        is_stale: Whether the token must be renewed before the next stream is opened.
        metadata: The request headers of a call that needs a leader.
        local_metadata: The request headers of a call that any member can serve.
        renewing: The renewal in flight, if any.
    """

    __slots__ = ("_config", "_leave", "is_stale", "local_metadata", "metadata", "renewing", "token")

    def __init__(self, config: ChannelConfig, leave: Callable[[GrpcConnection, str], None]) -> None:
        self._config = config
        self._leave = leave
        self.renewing: asyncio.Task[None] | None = None
        self.set_token(config.token)

    async def prepare(self, connection: GrpcConnection) -> None:
        """Log in on a new connection, unless there is a token already."""
        if self._config.user is not None and self.token is None:
            await self._authenticate(connection)

    def invalidate(self) -> bool:
        """Mark the token as stale. Return False if it cannot be renewed, because no user is configured."""
        self.is_stale = self._config.user is not None
        return self.is_stale

    async def renew(self, connection: GrpcConnection) -> None:
        """Get a new token; concurrent callers share one request."""
        if self.renewing is None or self.renewing.done():
            self.renewing = start_detached(self._authenticate_again(connection), log_failure=False)
            self.renewing.add_done_callback(mark_retrieved)
        await result_of(self.renewing)

    async def _authenticate_again(self, connection: GrpcConnection) -> None:
        try:
            await self._authenticate(connection)
        except GrpcError:
            # Clear the token, so that the next connection authenticates again.
            self.set_token(None)
            self._leave(connection, "could not renew the auth token")
        finally:
            self.renewing = None

    async def _authenticate(self, connection: GrpcConnection) -> None:
        """Exchange the credentials for a token, which is sent with every later call.

        Raises:
            ClientError: the credentials were rejected.
            GrpcError: this server cannot authenticate right now.
        """
        request = rpc_pb2.AuthenticateRequest(name=self._config.user or "", password=self._config.password)
        try:
            response = await connection.unary(
                _AUTHENTICATE,
                request.SerializeToString(),
                timeout_seconds=self._config.dial_timeout_seconds,
                metadata=_WITH_LEADER,
            )
        except GrpcError as error:
            if error.message == AUTH_DISABLED_TEXT:
                # Like etcd's client, send no token until one is required.
                self.set_token(None)
                return
            code = protocol_code(error.code, error.message)
            transient = code == Code.RESOURCE_EXHAUSTED or needs_failover(error.message)
            if is_definite_failure(code, error.message) and not transient:
                raise client_error(code, error.message) from None
            raise
        self.set_token(rpc_pb2.AuthenticateResponse.FromString(response).token.encode())

    def set_token(self, token: bytes | None) -> None:
        """Send this token with all later calls."""
        self.token = token
        self.is_stale = False
        self.local_metadata: Metadata = () if token is None else ((b"token", token),)
        self.metadata: Metadata = _WITH_LEADER + self.local_metadata
