"""What operators do to a cluster and its members.

Some of it concerns one member, which ``endpoint=`` names; without it, the one that the client is connected to.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO, Literal, TypeAlias

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from recipes._base.error_classification import wants_login
from recipes.client.channel import Channel
from recipes.client.cluster import Member
from recipes.client.rpc import Rpc
from recipes.client.settings import ChannelConfig
from recipes.errors import ClientError, DeadlineExceededError, UnavailableError

AlarmKind: TypeAlias = Literal["nospace", "corrupt"]

_TYPES: dict[AlarmKind, rpc_pb2.AlarmType.ValueType] = {"nospace": rpc_pb2.NOSPACE, "corrupt": rpc_pb2.CORRUPT}
_KINDS = {number: kind for kind, number in _TYPES.items()}

DIGEST_BYTES = hashlib.sha256().digest_size
"""A snapshot ends with the SHA-256 of all that stands before."""

SNAPSHOT_SILENCE_SECONDS_MAX = 60.0
"""How long a member may take for the next piece of a snapshot."""


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """The state of one member.

    Attributes:
        member_id: Who it is.
        leader_id: Who leads as far as it knows, 0 for nobody.
        version: The version of its software, as an etcd version.
        revision: The store's revision at this member.
        db_size_bytes: Size of its data on disk.
        db_size_in_use_bytes: What of that is in use; defragmenting frees the rest.
        raft_term: The term of the Raft log.
        raft_index: The last entry known to be committed.
        raft_applied_index: The last entry that was applied.
        is_learner: It does not vote yet.
        errors: What is wrong with it, in its own words.
        db_size_quota_bytes: At which size it refuses writes; 0 when it does not say, as before etcd 3.6.
    """

    member_id: int
    leader_id: int
    version: str
    revision: int
    db_size_bytes: int
    db_size_in_use_bytes: int
    raft_term: int
    raft_index: int
    raft_applied_index: int
    is_learner: bool
    errors: tuple[str, ...]
    db_size_quota_bytes: int = 0

    @property
    def is_leader(self) -> bool:
        """Whether it leads."""
        return self.member_id == self.leader_id


@dataclass(frozen=True, slots=True)
class KvHash:
    """A member's hash over its key-values; equal on all members that give the same two revisions.

    Attributes:
        hash: The hash.
        revision: Up to which revision it counts.
        compact_revision: From which revision on.
    """

    hash: int
    revision: int
    compact_revision: int


@dataclass(frozen=True, slots=True)
class Alarm:
    """An alarm of a member. ``nospace``: writes are refused; ``corrupt``: everything is.

    Attributes:
        member_id: Whose it is.
        kind: What it is about.
    """

    member_id: int
    kind: AlarmKind


class Maintenance:
    """Status, defragmentation, snapshots, alarms, the leader's place; made by ``client.maintenance``."""

    def __init__(self, config: ChannelConfig, channel: Channel) -> None:
        self._config = config
        self._channel = channel
        self._rpc = Rpc(channel)

    @asynccontextmanager
    async def _at(self, endpoint: str | None) -> AsyncIterator[Rpc]:
        """Calls to one member alone."""
        if endpoint is None:
            yield self._rpc
            return
        channel = Channel(self._config.only(endpoint))
        try:
            yield Rpc(channel)
        finally:
            await channel.close()

    async def status(self, endpoint: str | None = None, *, timeout: float | timedelta | None = None) -> MemberStatus:
        """Return the state of a member."""
        async with self._at(endpoint) as rpc:
            raw = await rpc.maintenance.status(rpc_pb2.StatusRequest(), timeout=timeout)
        return MemberStatus(
            member_id=raw.header.member_id,
            leader_id=raw.leader,
            version=raw.version,
            revision=raw.header.revision,
            db_size_bytes=raw.dbSize,
            db_size_in_use_bytes=raw.dbSizeInUse,
            raft_term=raw.raftTerm,
            raft_index=raw.raftIndex,
            raft_applied_index=raw.raftAppliedIndex,
            is_learner=raw.isLearner,
            errors=tuple(raw.errors),
            db_size_quota_bytes=raw.dbSizeQuota,
        )

    async def defragment(self, endpoint: str | None = None, *, timeout: float | timedelta | None = None) -> None:
        """Give free space in a member's data back to the disk. The member may not answer others meanwhile."""
        async with self._at(endpoint) as rpc:
            await rpc.maintenance.defragment(rpc_pb2.DefragmentRequest(), timeout=timeout)

    async def hash_kv(
        self, endpoint: str | None = None, *, revision: int = 0, timeout: float | timedelta | None = None
    ) -> KvHash:
        """Return a member's hash over its key-values, to compare members with.

        Args:
            endpoint: The member.
            revision: Up to this revision; its newest when 0.
            timeout: Deadline in seconds.
        """
        async with self._at(endpoint) as rpc:
            raw = await rpc.maintenance.hash_kv(rpc_pb2.HashKVRequest(revision=revision), timeout=timeout)
        return KvHash(raw.hash, revision or raw.header.revision, raw.compact_revision)

    async def save_snapshot(self, path: str | os.PathLike[str], endpoint: str | None = None) -> int:
        """Save a copy of a member's data.

        The file appears under its name when it is whole, checked and on disk; until then it is ``<path>.part``. Only
        its owner can read it, since it holds everything.

        Args:
            path: The file; one that exists is replaced.
            endpoint: The member.

        Returns:
            The file's size in bytes.

        Raises:
            ClientError: the member failed, or what came was damaged; nothing is left behind.
            OSError: the file could not be written.
        """
        target = Path(path)
        part = target.with_name(target.name + ".part")
        file = await asyncio.to_thread(_create, part)
        try:
            try:
                async with self._at(endpoint) as rpc:
                    size = await _receive(rpc, file)
                await asyncio.to_thread(_sync, file)
            finally:
                file.close()
            await asyncio.to_thread(part.replace, target)
        except BaseException:
            part.unlink(missing_ok=True)
            raise
        return size

    async def alarms(self, *, timeout: float | timedelta | None = None) -> tuple[Alarm, ...]:
        """Return the alarms that are on."""
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        response = await self._rpc.maintenance.alarm(request, timeout=timeout, read_only=True)
        return tuple(Alarm(raw.memberID, _KINDS[raw.alarm]) for raw in response.alarms if raw.alarm in _KINDS)

    async def disarm(self, alarm: Alarm, *, timeout: float | timedelta | None = None) -> None:
        """Switch an alarm off, after its cause was removed."""
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.DEACTIVATE, memberID=alarm.member_id, alarm=_TYPES[alarm.kind]
        )
        await self._rpc.maintenance.alarm(request, timeout=timeout)

    async def move_leader(self, member: int | Member, *, timeout: float | timedelta | None = None) -> None:
        """Have another member lead.

        Only the leader can do that; it is looked for among the client's endpoints.

        Args:
            member: Who is to lead.
            timeout: Deadline of each call in seconds.

        Raises:
            UnavailableError: the leader is at none of the endpoints, or there is none.
        """
        target = member.id if isinstance(member, Member) else member
        for endpoint in self._config.endpoints:
            try:
                status = await self.status(str(endpoint), timeout=timeout)
            except (UnavailableError, DeadlineExceededError):
                continue
            if status.is_leader:
                async with self._at(str(endpoint)) as rpc:
                    await rpc.maintenance.move_leader(rpc_pb2.MoveLeaderRequest(targetID=target), timeout=timeout)
                return
        names = ", ".join(map(str, self._config.endpoints))
        raise UnavailableError(f"no leader found at {names}: name every member of the cluster when making the client")


async def read_snapshot(rpc: Rpc) -> AsyncGenerator[bytes]:
    """Yield the parts of a member's snapshot; the digest at its end is part of the file, as tools expect.

    Raises:
        ClientError: the member failed, or what came was damaged.
    """
    for last_try in (False, True):
        try:
            async with aclosing(_checked_parts(rpc)) as parts:
                async for part in parts:
                    yield part
            return
        except ClientError as error:  # servers look at the token before the first part
            if last_try or not (wants_login(error.message) and rpc._channel.doubt_token()):
                raise


async def _checked_parts(rpc: Rpc) -> AsyncGenerator[bytes]:
    digest = hashlib.sha256()
    size = 0
    tail = b""
    stream = await rpc.snapshot()
    try:
        while True:
            async with asyncio.timeout(SNAPSHOT_SILENCE_SECONDS_MAX):
                message = await stream.recv()
            if message is None:
                break
            size += len(message.blob)
            tail += message.blob
            digest.update(tail[:-DIGEST_BYTES])
            tail = tail[-DIGEST_BYTES:]
            yield message.blob
    except TimeoutError:
        raise DeadlineExceededError(f"the snapshot stopped for {SNAPSHOT_SILENCE_SECONDS_MAX:g} s") from None
    finally:
        stream.cancel()
    if tail != digest.digest():
        raise ClientError(
            Code.DATA_LOSS, f"the snapshot was damaged on its way: the checksum after {size} bytes is wrong"
        )


async def _receive(rpc: Rpc, file: BinaryIO) -> int:
    """Write a snapshot as it comes, and return its size."""
    size = 0
    async with aclosing(read_snapshot(rpc)) as parts:
        async for part in parts:
            size += file.write(part)
    return size


def _create(path: Path) -> BinaryIO:
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
