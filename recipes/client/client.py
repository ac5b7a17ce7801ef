"""The client: reads, writes, txns, watches and leases over several endpoints, below a namespace.

A client belongs to one event loop. Failures follow the rule of :mod:`recipes.client.channel`: what surely did not
happen, or only reads, is tried again until the deadline; a write of unknown outcome raises
:class:`~recipes.errors.OutcomeUnknownError` and is never repeated behind the caller's back.
"""

from __future__ import annotations

import asyncio
import os
import random
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn

from kvserver.proto import rpc_pb2
from recipes._base.arguments import in_seconds, whole_seconds
from recipes._base.serialization import Storable, to_value
from recipes.client.endpoints import Endpoint
from recipes.client.key_ranges import resolve, to_bytes
from recipes.client.settings import ChannelConfig
from recipes.client.tls import Tls
from recipes.client.txn import Compare, Delete, Get, Operation, SortBy, Txn
from recipes.client.types import (
    DeleteResult,
    KeyValue,
    LeaseLike,
    PutResult,
    RangeResult,
    TxnResult,
    lease_id_of,
)
from recipes.client.watch import WatchSpec
from recipes.client.watcher import Watcher
from recipes.errors import LeaseNotFoundError

if TYPE_CHECKING:
    from recipes.client.auth import Auth
    from recipes.client.cluster import Cluster
    from recipes.client.core import Core
    from recipes.client.maintenance import Maintenance

PAGE_KEYS = 1000
"""Keys a page of :meth:`Client.scan`."""


class Client:
    """A client of an etcd v3 cluster.

    Args:
        endpoints: ``"h:p"``, ``"h1:p,h2:p"``, ``"http://h:p"``, or a sequence of these; name every member.
        namespace: Put in front of every key, and taken off in results.
        timeout: Deadline in seconds of a call that names none.
        dial_timeout: How long connecting to one endpoint may take, in seconds.
        tls: :class:`~recipes.client.tls.Tls` with the paths of your certificates, or a context of your own; without
            one, addresses with ``https://`` use the system's trust.
        user: Name to authenticate with.
        password: The user's password.

    It connects at the first call. Use it as an async context manager, or ``await close()`` it.

    ::

        async with Client("127.0.0.1:2379") as kv:
            await kv.put("k", "v")
            item = await kv.get("k")
            print(item.text)
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "127.0.0.1:2379",
        *,
        namespace: str | bytes = "",
        timeout: float | timedelta = 5.0,
        dial_timeout: float | timedelta = 2.0,
        tls: Tls | ssl.SSLContext | None = None,
        user: str | None = None,
        password: str = "",
        _core: Core | None = None,
    ) -> None:
        if _core is None:
            config = ChannelConfig.parse(
                endpoints,
                timeout=in_seconds(timeout),
                dial_timeout=in_seconds(dial_timeout),
                tls=tls,
                user=user,
                password=password,
            )
            _core = _new_core(config)
        self._core = _core
        self._prefix = to_bytes(namespace)
        self._cut = len(self._prefix)
        self._channel = _core.channel
        self.rpc = _core.rpc
        self._range = _core.rpc.kv.range
        self._put = _core.rpc.kv.put

    @classmethod
    def from_env(
        cls,
        environ: Mapping[str, str] | None = None,
        *,
        namespace: str | bytes = "",
        timeout: float | timedelta | None = None,
    ) -> Client:
        """Return a client for the servers that the environment names, as for etcdctl and ``kvctl``.

        ``ETCDCTL_ENDPOINTS``, ``_CACERT``, ``_CERT``, ``_KEY``, ``_USER``, ``_PASSWORD``, ``_DIAL_TIMEOUT``,
        ``_COMMAND_TIMEOUT``, ``_INSECURE_TRANSPORT`` and ``_INSECURE_SKIP_TLS_VERIFY`` count; variables that begin with
        ``KVCTL_`` come first.

        Args:
            environ: The variables; those of the process when None.
            namespace: Put in front of every key, and taken off in results.
            timeout: Deadline in seconds of a call that names none; ``ETCDCTL_COMMAND_TIMEOUT`` or 5 when None.

        Raises:
            ValueError: a value does not fit, or is not supported; the message names the variable.
        """
        from recipes.client.environment import config_of

        config = config_of(os.environ if environ is None else environ, in_seconds(timeout))
        return cls(namespace=namespace, _core=_new_core(config))

    @property
    def namespace(self) -> bytes:
        """What stands in front of every key."""
        return self._prefix

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The servers."""
        return self._core.config.endpoints

    @property
    def connected_to(self) -> Endpoint | None:
        """The server that calls go to now, None while there is no connection."""
        return self._channel.connected_to

    @property
    def maintenance(self) -> Maintenance:
        """What operators do: status, defragmentation, snapshots, alarms."""
        from recipes.client.maintenance import Maintenance

        return Maintenance(self._core.config, self._channel)

    @property
    def cluster(self) -> Cluster:
        """The members of the cluster."""
        from recipes.client.cluster import Cluster

        return Cluster(self.rpc)

    @property
    def auth(self) -> Auth:
        """Users, roles and permissions."""
        from recipes.client.auth import Auth

        return Auth(self.rpc)

    def namespaced(self, prefix: str | bytes) -> Client:
        """Return a client below ``prefix`` (below this one's namespace) that shares this one's connection.

        Closing either closes both.
        """
        return Client(namespace=self._prefix + to_bytes(prefix), _core=self._core)

    # keys

    async def get(
        self,
        key: str | bytes,
        *,
        revision: int = 0,
        serializable: bool = False,
        timeout: float | timedelta | None = None,
    ) -> KeyValue | None:
        """Read one key.

        Args:
            key: The key.
            revision: Read as of this revision, 0 for the newest.
            serializable: Let one member answer from what it has: faster, works without a leader, perhaps stale. After
                a failover such a read may show an older state than the one before; other reads never go back.
            timeout: Deadline in seconds.

        Returns:
            The key-value, None when there is no such key.

        Raises:
            CompactedError: ``revision`` is too old.
            ClientError: the call failed.
        """
        raw = self._prefix + to_bytes(key)
        if not raw:
            raise ValueError("the key is empty: give a key, or use range(prefix=True) for all keys")
        request = rpc_pb2.RangeRequest(key=raw, revision=revision, serializable=serializable)
        response = await self._range(request, timeout=timeout, local=serializable)
        return KeyValue(response.kvs[0], self._cut) if response.kvs else None

    async def range(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        limit: int = 0,
        revision: int = 0,
        sort_by: SortBy | None = None,
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        serializable: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
        timeout: float | timedelta | None = None,
    ) -> RangeResult:
        """Read a range of keys in one answer; the arguments are those of :class:`~recipes.client.txn.Get`.

        For big ranges use :meth:`scan`.
        """
        get = Get(
            key,
            prefix,
            range_end,
            from_key,
            limit,
            revision,
            sort_by,
            descending,
            keys_only,
            count_only,
            serializable,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        )
        response = await self._range(get.message(self._prefix), timeout=timeout, local=serializable)
        return RangeResult(response, self._cut)

    async def scan(
        self,
        prefix: str | bytes,
        *,
        revision: int = 0,
        page_keys: int = PAGE_KEYS,
        timeout: float | timedelta | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over all keys below a prefix in key order, as of one revision, a page a call.

        Args:
            prefix: What the keys begin with; empty for all keys of the namespace.
            revision: As of this revision; the newest when 0.
            page_keys: Keys a page.
            timeout: Deadline of each page in seconds.

        Raises:
            CompactedError: the revision was compacted meanwhile.
        """
        key, end = resolve(self._prefix, prefix, prefix=True)
        while True:
            request = rpc_pb2.RangeRequest(key=key, range_end=end, limit=page_keys, revision=revision)
            response = await self._range(request, timeout=timeout)
            revision = revision or response.header.revision
            for raw in response.kvs:
                yield KeyValue(raw, self._cut)
            if not response.more:
                return
            key = response.kvs[-1].key + b"\0"

    async def put(
        self,
        key: str | bytes,
        value: Storable,
        *,
        lease: LeaseLike | None = None,
        previous: bool = False,
        timeout: float | timedelta | None = None,
    ) -> PutResult:
        """Write one key.

        Args:
            key: The key.
            value: Its new value: text or bytes; a dict, a list, a dataclass or a pydantic model is stored as JSON.
            lease: What keeps the key alive: a lease id or a session; None for a key that stays.
            previous: Return what the key held before.
            timeout: Deadline in seconds.

        Raises:
            LeaseNotFoundError: the lease is gone.
            OutcomeUnknownError: the answer was lost; the write may have happened.
        """
        raw = self._prefix + to_bytes(key)
        if not raw:
            raise ValueError("the key is empty")
        request = rpc_pb2.PutRequest(key=raw, value=to_value(value), prev_kv=previous)
        if lease is not None:
            request.lease = lease_id_of(lease)
        return PutResult(await self._put(request, timeout=timeout), self._cut)

    async def delete(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        previous: bool = False,
        timeout: float | timedelta | None = None,
    ) -> DeleteResult:
        """Delete a key or a range; the arguments are those of :class:`~recipes.client.txn.Delete`.

        Raises:
            OutcomeUnknownError: the answer was lost; the deletion may have happened.
        """
        request = Delete(key, prefix, range_end, from_key, previous).message(self._prefix)
        return DeleteResult(await self.rpc.kv.delete_range(request, timeout=timeout), self._cut)

    async def txn(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
        *,
        timeout: float | timedelta | None = None,
    ) -> TxnResult:
        """Check conditions, and run operations that depend on the outcome, as one step.

        Args:
            when: Conditions; all must hold. None means "always".
            then: What runs when they hold.
            otherwise: What runs when not.
            timeout: Deadline in seconds.

        Returns:
            Whether they held (the result is true then), and the result of each operation.

        Raises:
            OutcomeUnknownError: the answer was lost, and the txn could have written.

        ::

            taken = await kv.txn(when=[Version("k") == 0], then=[Put("k", "v")], otherwise=[Get("k")])
            if not taken:
                print(taken.range(0).first)
        """
        txn = Txn(when, then, otherwise)
        response = await self.rpc.kv.txn(txn.message(self._prefix), timeout=timeout, read_only=txn.read_only)
        return TxnResult(response, self._cut)

    async def compact(self, revision: int, *, physical: bool = False, timeout: float | timedelta | None = None) -> None:
        """Forget history below ``revision``; for the whole store, whatever the namespace.

        Args:
            revision: The oldest revision that stays readable.
            physical: Wait until the space is free.
            timeout: Deadline in seconds.

        Raises:
            CompactedError: it was compacted to there already.
        """
        await self.rpc.kv.compact(rpc_pb2.CompactionRequest(revision=revision, physical=physical), timeout=timeout)

    # watches

    def watch(
        self,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        start_revision: int = 0,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
        progress: bool = False,
    ) -> Watcher:
        """Follow the changes of a key or a range.

        The watch survives lost connections and failovers: it resumes after the last event it delivered, with no gap and
        nothing twice.

        Args:
            key: The key, prefix or start of the range.
            prefix: All keys that begin with ``key``.
            range_end: The first key that no longer belongs to the range.
            from_key: All keys from ``key`` on.
            start_revision: The first revision wanted; 0 for changes from now on.
            previous: Carry in each event what was there before.
            puts: Tell writes.
            deletes: Tell deletions.
            progress: Let an idle watch keep up with the store's revision, so that compaction does not catch it.

        Returns:
            An async iterator of :class:`~recipes.client.types.WatchEvent`. Reading it raises
            :class:`~recipes.errors.CompactedError` when history it needs was compacted.
        """
        start, end = resolve(self._prefix, key, prefix=prefix, range_end=range_end, from_key=from_key)
        spec = WatchSpec(start, end, previous, puts, deletes, progress)
        return Watcher(self._core.watches, spec, start_revision, self._cut)

    # leases

    async def grant_lease(
        self, ttl: int | timedelta, *, lease_id: int = 0, timeout: float | timedelta | None = None
    ) -> int:
        """Make a lease that nobody keeps alive; see :class:`~recipes.client.session.Session` for one that is.

        Args:
            ttl: Seconds it lives.
            lease_id: Its id; the server chooses one when 0.
            timeout: Deadline in seconds.

        Returns:
            The lease's id.
        """
        if isinstance(ttl, timedelta):
            ttl = whole_seconds("ttl", ttl)
        response = await self.rpc.lease.grant(rpc_pb2.LeaseGrantRequest(TTL=ttl, ID=lease_id), timeout=timeout)
        return response.ID

    async def revoke_lease(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> None:
        """End a lease now; its keys are deleted.

        Raises:
            LeaseNotFoundError: there is no such lease (any more).
        """
        await self.rpc.lease.revoke(rpc_pb2.LeaseRevokeRequest(ID=lease_id_of(lease)), timeout=timeout)

    async def keep_lease_alive(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> int:
        """Renew a lease once.

        Returns:
            The seconds it lives from now.

        Raises:
            LeaseNotFoundError: the lease is gone.
        """
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease_id_of(lease)).SerializeToString()
        async with asyncio.timeout(self._core.config.timeout_seconds if timeout is None else in_seconds(timeout)):
            answer = await self._channel.ask_on_stream(b"/etcdserverpb.Lease/LeaseKeepAlive", request)
        response = rpc_pb2.LeaseKeepAliveResponse.FromString(answer or b"")
        if response.TTL <= 0:
            raise LeaseNotFoundError
        return response.TTL

    async def lease_ttl(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> int:
        """Return the seconds a lease has left.

        Raises:
            LeaseNotFoundError: the lease is gone.
        """
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease_id_of(lease))
        response = await self.rpc.lease.time_to_live(request, timeout=timeout)
        if response.TTL < 0:
            raise LeaseNotFoundError
        return response.TTL

    async def leases(self, *, timeout: float | timedelta | None = None) -> tuple[int, ...]:
        """Return the ids of all leases of the store."""
        response = await self.rpc.lease.leases(rpc_pb2.LeaseLeasesRequest(), timeout=timeout)
        return tuple(lease.ID for lease in response.leases)

    # life

    async def close(self) -> None:
        """Close the connection, end the watches; sessions that are still open are left to expire."""
        await self._core.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    @property
    def _inner(self) -> NoReturn:
        """What a recipe of ``recipes.sync`` looks for in its client; the two kinds are easily mixed up."""
        raise TypeError("recipes.sync takes a client of its own: from recipes.sync import Client")

    def __repr__(self) -> str:
        return f"Client({', '.join(map(str, self.endpoints))!r}, namespace={self._prefix!r})"


def _new_core(config: ChannelConfig) -> Core:
    """Return the connections of a client. Who only imports a recipe has not loaded what they are made of."""
    from recipes.client.core import Core

    return Core(config, random.Random())
