"""The blocking proxies of :mod:`recipes.client.client`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes._base.models import to_value
from recipes.client import client as source
from recipes.client.client import PAGE_KEYS
from recipes.sync.bridge import BlockingProxy, Stream, call, enter, leave, run, wrap
from recipes.sync.serializing import serialized_operations

if TYPE_CHECKING:
    import ssl
    from collections.abc import Mapping, Sequence
    from datetime import timedelta
    from types import TracebackType

    from recipes._base.models import Storable
    from recipes.client.endpoints import Endpoint
    from recipes.client.tls import Tls
    from recipes.client.txn import Compare, Operation, SortBy
    from recipes.client.types import DeleteResult, KeyValue, LeaseLike, PutResult, RangeResult, TxnResult
    from recipes.sync.auth import Auth
    from recipes.sync.cluster import Cluster
    from recipes.sync.maintenance import Maintenance
    from recipes.sync.watcher import Watcher


class Client(BlockingProxy):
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

    It connects at the first call. Use it as an context manager, or ``close()`` it.

    ::

        with Client("127.0.0.1:2379") as kv:
            kv.put("k", "v")
            item = kv.get("k")
            print(item.text)
    """

    _inner: source.Client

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
    ) -> None:
        self._inner = source.Client(
            endpoints,
            namespace=namespace,
            timeout=timeout,
            dial_timeout=dial_timeout,
            tls=tls,
            user=user,
            password=password,
        )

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
        return cast("Client", wrap(call(source.Client.from_env, environ, namespace=namespace, timeout=timeout)))

    @property
    def namespace(self) -> bytes:
        """What stands in front of every key."""
        return call(lambda: self._inner.namespace)

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The servers."""
        return call(lambda: self._inner.endpoints)

    @property
    def connected_to(self) -> Endpoint | None:
        """The server that calls go to now, None while there is no connection."""
        return call(lambda: self._inner.connected_to)

    @property
    def maintenance(self) -> Maintenance:
        """What operators do: status, defragmentation, snapshots, alarms."""
        return cast("Maintenance", self._wrap(call(lambda: self._inner.maintenance)))

    @property
    def cluster(self) -> Cluster:
        """The members of the cluster."""
        return cast("Cluster", self._wrap(call(lambda: self._inner.cluster)))

    @property
    def auth(self) -> Auth:
        """Users, roles and permissions."""
        return cast("Auth", self._wrap(call(lambda: self._inner.auth)))

    def namespaced(self, prefix: str | bytes) -> Client:
        """Return a client below ``prefix`` (below this one's namespace) that shares this one's connection.

        Closing either closes both.
        """
        return cast("Client", self._wrap(call(self._inner.namespaced, prefix)))

    def get(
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
        return run(self._inner.get(key, revision=revision, serializable=serializable, timeout=timeout))

    def range(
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
        return run(
            self._inner.range(
                key,
                prefix=prefix,
                range_end=range_end,
                from_key=from_key,
                limit=limit,
                revision=revision,
                sort_by=sort_by,
                descending=descending,
                keys_only=keys_only,
                count_only=count_only,
                serializable=serializable,
                min_mod_revision=min_mod_revision,
                max_mod_revision=max_mod_revision,
                min_create_revision=min_create_revision,
                max_create_revision=max_create_revision,
                timeout=timeout,
            )
        )

    def scan(
        self,
        prefix: str | bytes,
        *,
        revision: int = 0,
        page_keys: int = PAGE_KEYS,
        timeout: float | timedelta | None = None,
    ) -> Stream[KeyValue]:
        """Iterate over all keys below a prefix in key order, as of one revision, a page a call.

        Args:
            prefix: What the keys begin with; empty for all keys of the namespace.
            revision: As of this revision; the newest when 0.
            page_keys: Keys a page.
            timeout: Deadline of each page in seconds.

        Raises:
            CompactedError: the revision was compacted meanwhile.
        """
        return Stream(self._inner.scan(prefix, revision=revision, page_keys=page_keys, timeout=timeout))

    def put(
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
        return run(self._inner.put(key, to_value(value), lease=lease, previous=previous, timeout=timeout))

    def delete(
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
        return run(
            self._inner.delete(
                key, prefix=prefix, range_end=range_end, from_key=from_key, previous=previous, timeout=timeout
            )
        )

    def txn(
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

            taken = kv.txn(when=[Version("k") == 0], then=[Put("k", "v")], otherwise=[Get("k")])
            if not taken:
                print(taken.range(0).first)
        """
        return run(
            self._inner.txn(when, serialized_operations(then), serialized_operations(otherwise), timeout=timeout)
        )

    def compact(self, revision: int, *, physical: bool = False, timeout: float | timedelta | None = None) -> None:
        """Forget history below ``revision``; for the whole store, whatever the namespace.

        Args:
            revision: The oldest revision that stays readable.
            physical: Wait until the space is free.
            timeout: Deadline in seconds.

        Raises:
            CompactedError: it was compacted to there already.
        """
        run(self._inner.compact(revision, physical=physical, timeout=timeout))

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
            An iterator of :class:`~recipes.client.types.WatchEvent`. Reading it raises
            :class:`~recipes.errors.CompactedError` when history it needs was compacted.
        """
        return cast(
            "Watcher",
            self._wrap(
                call(
                    self._inner.watch,
                    key,
                    prefix=prefix,
                    range_end=range_end,
                    from_key=from_key,
                    start_revision=start_revision,
                    previous=previous,
                    puts=puts,
                    deletes=deletes,
                    progress=progress,
                )
            ),
        )

    def grant_lease(self, ttl: int | timedelta, *, lease_id: int = 0, timeout: float | timedelta | None = None) -> int:
        """Make a lease that nobody keeps alive; see :class:`~recipes.session.Session` for one that is.

        Args:
            ttl: Seconds it lives.
            lease_id: Its id; the server chooses one when 0.
            timeout: Deadline in seconds.

        Returns:
            The lease's id.
        """
        return run(self._inner.grant_lease(ttl, lease_id=lease_id, timeout=timeout))

    def revoke_lease(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> None:
        """End a lease now; its keys are deleted.

        Raises:
            LeaseNotFoundError: there is no such lease (any more).
        """
        run(self._inner.revoke_lease(lease, timeout=timeout))

    def keep_lease_alive(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> int:
        """Renew a lease once.

        Returns:
            The seconds it lives from now.

        Raises:
            LeaseNotFoundError: the lease is gone.
        """
        return run(self._inner.keep_lease_alive(lease, timeout=timeout))

    def lease_ttl(self, lease: LeaseLike, *, timeout: float | timedelta | None = None) -> int:
        """Return the seconds a lease has left.

        Raises:
            LeaseNotFoundError: the lease is gone.
        """
        return run(self._inner.lease_ttl(lease, timeout=timeout))

    def leases(self, *, timeout: float | timedelta | None = None) -> tuple[int, ...]:
        """Return the ids of all leases of the store."""
        return run(self._inner.leases(timeout=timeout))

    def close(self) -> None:
        """Close the connection, end the watches; sessions that are still open are left to expire."""
        run(self._inner.close())

    def __enter__(self) -> Client:
        return cast("Client", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
