"""Who looks at the console: everybody together where the cluster has no users, else each who has signed in.

A visitor who signed in has a client of their own, so the cluster itself decides what they see and do. Their password
stays in that client, in memory, since tokens end and have to be renewed; the browser has only a random number.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

from kvserver.proto import rpc_pb2
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.console.connection import Connection
from recipes.console.monitor import Monitor
from recipes.console.on_demand_catalog import SurveyOnDemand
from recipes.console.options import Options

IDLE_SECONDS_MAX = 12 * 3600.0
"""After so long without a request a visitor has to sign in again."""

VISITORS_MAX = 200
"""Signed in at a time; each has connections to the cluster. The one who was away longest has to sign in again."""


class Visitor:
    """Somebody who looks, with a client of their own.

    Attributes:
        user: Their name in the cluster, "" for those who did not sign in.
        client: Their client.
        monitor: The members, as far as they may see them.
        survey: What applications keep, as far as they may see it.
        refusal: Why they may change nothing, "" when they may.
    """

    def __init__(self, connection: Connection, user: str, refusal: str) -> None:
        self.user = user
        self.client: Client = connection.client()
        self.monitor = Monitor(connection)
        self.survey = SurveyOnDemand(self.client, user)
        self.refusal = refusal
        self.seen_at = now()

    @property
    def may_write(self) -> bool:
        """Whether the console lets them change anything; the cluster may still refuse."""
        return not self.refusal

    async def close(self) -> None:
        """Hang up."""
        await self.survey.close()
        await asyncio.gather(self.client.close(), self.monitor.close())


class Visitors:
    """All visitors.

    Args:
        connection: How to reach the cluster.
        options: What is allowed.

    Attributes:
        anybody: Who asks without having signed in.
    """

    def __init__(self, connection: Connection, options: Options) -> None:
        self._connection = connection
        self._options = options
        self._signed_in: dict[str, Visitor] = {}
        self.anybody = Visitor(connection, connection.user or "", self._refusal(signed_in=False))

    def _refusal(self, *, signed_in: bool) -> str:
        options = self._options
        if options.read_only:
            return "This console was started with --read-only."
        if signed_in or options.is_local or options.allow_writes:
            return ""
        return (
            "Nobody has to sign in here, and other machines can reach this console. So it only shows. "
            "Start it with --allow-writes to change things, or give the cluster users."
        )

    def find(self, session: str | None) -> Visitor:
        """Return the visitor with a session; :attr:`anybody` when there is none, or it has ended."""
        visitor = self._signed_in.get(session or "")
        if visitor is None:
            return self.anybody
        visitor.seen_at = now()
        return visitor

    async def sign_in(self, user: str, password: str) -> str:
        """Let a user of the cluster in; return their session.

        Raises:
            ClientError: the cluster does not know them, or cannot be reached.
        """
        visitor = Visitor(self._connection.as_user(user, password), user, self._refusal(signed_in=True))
        try:
            await visitor.client.rpc.auth.authenticate(rpc_pb2.AuthenticateRequest(name=user, password=password))
            await visitor.monitor.start()
        except BaseException:
            await visitor.close()
            raise
        await self._make_room()
        session = secrets.token_urlsafe(32)
        self._signed_in[session] = visitor
        return session

    async def sign_out(self, session: str | None) -> None:
        """End a session."""
        visitor = self._signed_in.pop(session or "", None)
        if visitor is not None:
            await visitor.close()

    async def _make_room(self) -> None:
        by_age: Sequence[tuple[str, Visitor]] = sorted(self._signed_in.items(), key=lambda item: item[1].seen_at)
        surplus = len(by_age) + 1 - VISITORS_MAX
        for place, (session, visitor) in enumerate(by_age):
            if place < surplus or now() - visitor.seen_at > IDLE_SECONDS_MAX:
                await self.sign_out(session)

    async def close(self) -> None:
        """End all."""
        await asyncio.gather(self.anybody.close(), *(visitor.close() for visitor in self._signed_in.values()))
        self._signed_in.clear()
