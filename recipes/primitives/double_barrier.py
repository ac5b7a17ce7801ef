"""A double barrier: a group begins together and ends together.

Keys: ``<name>/members/<lease hex>-<unique id>`` for everybody who has come; ``<name>/size``, the number on which all
have to agree; and ``<name>/groups/<revision>`` for each admitted group, written by whoever makes it complete: it says
between which create revisions its members' keys are. So groups follow each other without mixing, a member that dies is
not waited for, and each waits for one key, that of the first group that includes its own.

At the end the oldest member waits for the others, one by one, and the others for the oldest.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from types import TracebackType
from typing import Unpack

from recipes._base.arguments import check_client, in_seconds, whole_number
from recipes._core.wait_until import wait_until
from recipes.client.cancellation import in_a_hurry
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.retry import is_outage
from recipes.client.session import Attempts, Session
from recipes.client.txn import CreateRevision, Delete, Put
from recipes.errors import ClientError, NotHeldError
from recipes.locks.acquirable import Acquirable, HoldOptions
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held
from recipes.locks.keys import SIZE, queue_prefix
from recipes.locks.leased_range import leased_keys
from recipes.locks.lock_loss import Body, OnLost
from recipes.locks.wait_rules import Admission, group_key

MEMBERS_MAX = 10_000
"""The most members of a group: whoever makes it complete reads the keys of those who wait."""


class Participation(Held):
    """A place in a group that has begun; made by :class:`DoubleBarrier`."""


class DoubleBarrier:
    """A double barrier on a name.

    One object stands for one member. After :meth:`leave` it may enter again, with the next group.

    Args:
        client: The client.
        name: The barrier's name, below the client's namespace.
        members: How many begin together; the same for all, who are refused otherwise.
        ttl: Seconds after which a member that died is not waited for; for a session of its own.
        session: A session to take part with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``async with``: ``"cancel"`` cancels it and raises
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``async with`` waits for the group to be complete; for ever when None.

    ::

        async with DoubleBarrier(kv, "benchmark/run-7", 5):
            await measure()             # all five begin at the same time
        print("all five are done")
    """

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        members: int,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._client = check_client(client)
        self._place = _Entrance(
            client, name, members, ttl=ttl, session=session, on_lost=on_lost, owner=owner, timeout=timeout
        )
        self._on_lost = on_lost
        self._timeout = timeout
        self._body: Body | None = None
        self.name = to_text(to_bytes(name))
        self.members = members

    async def enter(self, *, timeout: float | timedelta | None = None) -> Participation:
        """Wait until the group is complete.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: the time passed. Nothing is left behind; the others wait for somebody else.
            SessionLostError: the session ended while waiting.
            SizeConflictError: others use the barrier with another number of members.
            ClientError: the servers refused.
        """
        return await self._place.acquire(timeout=timeout)

    async def leave(self, *, timeout: float | timedelta | None = None) -> bool:
        """Wait until everybody of the group has left, or died. However the call ends, this member's place is given up.

        Args:
            timeout: Seconds to wait; for ever when None.

        Returns:
            Whether this member's place was held until the end; False when the place had been lost.

        Raises:
            TimeoutError: others were still inside.
            NotHeldError: it has not entered.
        """
        if self._place.held is None:
            if self._place.is_inherited:
                return False
            raise NotHeldError(f"{self} was not entered by this object")
        own = to_bytes(self._place.held.key)
        after, last = self._place.turn.group
        held = True

        async def look() -> tuple[bool | None, bytes, int]:
            nonlocal held
            while True:
                found = await self._client.range(
                    self._place.members_prefix,
                    prefix=True,
                    min_create_revision=after + 1,
                    max_create_revision=last,
                    sort_by="create",
                    limit=2,
                )
                inside = list(found)
                if not all(item.lease_id for item in inside):  # data is stored among the members
                    members = await leased_keys(self._client, self._place.members_prefix)
                    inside = [item for item in members if after < item.create_revision <= last]
                others = [item.raw_key for item in inside if item.raw_key != own]
                if others and inside[0].raw_key == own:
                    return None, others[0], found.revision
                if self._place.held is not None:
                    held = await self._place.release()
                    continue
                return (None, others[0], found.revision) if others else (True, b"", found.revision)

        try:
            await wait_until(
                self._client, look, deletes=True, timeout=in_seconds(timeout), what=f"{self} still has members inside"
            )
        finally:
            if self._place.held is not None:
                with in_a_hurry(timeout is not None):
                    await self._place.release()
        return held

    async def __aenter__(self) -> Participation:
        held = await self.enter(timeout=self._timeout)
        if self._on_lost == "cancel":
            self._body = Body(held)
        return held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        body, self._body = self._body, None
        try:
            if body is not None:
                await body.leave(kind)
            if kind is None and self._place.held is not None:
                await self.leave()
        finally:
            if self._place.held is not None:  # it failed: the others are not to wait for it
                await self._place.release()

    def __repr__(self) -> str:
        return f"DoubleBarrier({self.name!r}, {self.members})"


class _Entrance(Acquirable[Participation]):
    """A place at the barrier: acquired when its group begins."""

    _WAITED_FOR = "not all members have come"
    _SHAREABLE = False  # it remembers the group that it is in
    _TAKES_SPARE_LEASES = False  # who began anew might be admitted twice

    def __init__(self, client: Client, name: str | bytes, members: int, **options: Unpack[HoldOptions]) -> None:
        self.what = f"double barrier {to_text(to_bytes(name))!r}"
        super().__init__(client, f"a place at {self.what}", **options)
        base = queue_prefix(name)
        self._members_name = base + b"members"
        self._groups = base + b"groups/"
        self._size = whole_number("members", members, most=MEMBERS_MAX)
        self.members_prefix = queue_prefix(self._members_name)
        self.turn = Admission(self.members_prefix, members, base + SIZE.encode(), self.what, self._groups)

    @property
    def is_inherited(self) -> bool:
        """Whether it was the place of the process from which this one was forked."""
        return self._inherited

    def _contenders(self, session: Session) -> Sequence[Contender]:
        return [_Member(self._client, self._members_name, session, self._owner, self.turn, self._size, self._groups)]

    def _hold(self, places: Sequence[Contender], session: Session) -> Participation:
        return Participation(places[0], session, what=self._what)


class _Member(Contender):
    """A contender that admits a group when its coming makes one complete."""

    def __init__(
        self,
        client: Client,
        name: bytes,
        session: Session,
        value: str | bytes,
        turn: Admission,
        size: int,
        groups: bytes,
    ) -> None:
        super().__init__(client, name, session, value, turn)
        self._members = queue_prefix(name)
        self._size = size
        self._groups = groups

    async def enter(self, seconds: float | None = None) -> bool:
        await super().enter(seconds)
        await self._write(self._admit())
        return False

    async def _admit(self) -> None:
        """Admit as many groups as are complete.

        Whoever comes last sees everybody, so nobody else has to look. If it dies before it has written, its group is
        not complete any more.
        """
        attempts = Attempts(self._session, self.key, on=is_outage)
        while True:
            self._session.check()
            try:
                come = await self._client.range(self._members, prefix=True, count_only=True, timeout=attempts.timeout)
                if come.count < self._size:
                    return
                groups = await self._client.range(
                    self._groups, prefix=True, descending=True, limit=1, timeout=attempts.timeout
                )
                queue = await leased_keys(self._client, self._members, timeout=attempts.timeout)
                members = [item.create_revision for item in queue]
                newest = groups.first
                admitted = 0 if newest is None else int(newest.raw_key[len(self._groups) :], 16)
                waiting = [created for created in members if created > admitted]
                if len(waiting) < self._size:
                    return
                await self._client.txn(
                    when=[CreateRevision(self._groups, prefix=True) < groups.revision + 1],  # nobody else admitted one
                    then=[
                        Put(group_key(self._groups, waiting[self._size - 1]), str(admitted)),
                        # Groups whose last member was created before the oldest that is left: all have gone.
                        Delete(self._groups, range_end=group_key(self._groups, members[0])),
                    ],
                    timeout=attempts.timeout,
                )
            except ClientError as error:
                await attempts.after(error)
