"""The blocking proxies of :mod:`recipes.registry`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import registry as source
from recipes.instance import Status
from recipes.registration.healthcheck import CHECK_FAILURES
from recipes.sync.bridge import BlockingProxy, call, inner_client, working

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from datetime import timedelta
    from pathlib import Path

    from recipes.balancing import Ejection, Strategy
    from recipes.formats import Format, FormatName
    from recipes.sync.client import Client
    from recipes.sync.discovery import Discovery
    from recipes.sync.registration import Registration


class Registry(BlockingProxy):
    """Registers and finds services.

    Args:
        client: The client; services are below its namespace.
        format: How records are written: ``native``, ``grpc-naming`` for Go's gRPC resolver, ``skydns`` for CoreDNS, or
            a :class:`~recipes.formats.Format`.
    """

    _inner: source.Registry

    def __init__(self, client: Client, *, format: FormatName | Format = "native") -> None:
        self._inner = call(source.Registry, inner_client(client), format=format)

    def register(
        self,
        service: str,
        address: str,
        *,
        instance_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        weight: float = 1.0,
        tags: Iterable[str] = (),
        version: str = "",
        status: Status | str = Status.UP,
        ttl: int | timedelta = 10,
        check: Callable[[], bool] | None = None,
        check_interval: float | timedelta | None = None,
        check_failures: int = CHECK_FAILURES,
        wait: bool = True,
        drain: float | timedelta = 0.0,
    ) -> Registration:
        """Return a registration, which registers the instance once it is entered: ``with`` it.

        ``open()`` and ``close()`` do the same as entering and leaving.

        Args:
            service: The service's name.
            address: Where the instance is.
            instance_id: Its id; a random one by default. The same id replaces the earlier record; so processes that
                share a port share a record if each gives the address as id, and when the one that keeps it ends,
                another does. For ``skydns`` it becomes part of a domain name, in small letters.
            metadata: Texts about it.
            weight: Its share of calls.
            tags: Words to choose it by.
            version: The version of its software.
            status: Whether it wants calls.
            ttl: Seconds after which it is taken out when its process dies.
            check: A function that returns whether the instance can do its work. The instance is registered
                only while that is so. The start does not wait for the first success, so the check may call the
                program's own address.
            check_interval: Seconds between two checks, and the most that one may take; a third of ``ttl`` by default.
            check_failures: How many checks fail in a row before the instance is taken out.
            wait: Whether entering waits until the servers have the record, and fails when none can be reached. With
                False the program starts at once, and is registered as soon as that is possible.
            drain: Seconds for which the instance is marked as draining when it is left, before its record goes: so that
                clients stop choosing it while it can still answer.

        ::

            with Registry(kv).register("payments", "10.0.0.5:8443", metadata={"zone": "a"}, ttl=10):
                serve()
        """
        return cast(
            "Registration",
            self._wrap(
                call(
                    self._inner.register,
                    service,
                    address,
                    instance_id=instance_id,
                    metadata=metadata,
                    weight=weight,
                    tags=tags,
                    version=version,
                    status=status,
                    ttl=ttl,
                    check=None if check is None else working(check),
                    check_interval=check_interval,
                    check_failures=check_failures,
                    wait=wait,
                    drain=drain,
                )
            ),
        )

    def discover(
        self,
        service: str,
        *,
        strategy: Strategy | None = None,
        tags: Iterable[str] = (),
        ejection: Ejection | None = None,
        cache: str | Path | None = None,
        wait: bool = True,
    ) -> Discovery:
        """Return a view of a service's instances: ``with`` it.

        Args:
            service: The service's name.
            strategy: How ``pick()`` chooses; :class:`~recipes.balancing.RoundRobin` by default.
            tags: Only instances that have all of these.
            ejection: When an instance that fails is left out for a while.
            cache: A file that keeps the view, so that it can be opened while no server can be reached.
            wait: Whether opening the view fails when no server can be reached and there is no cache. With False the
                view begins empty then, and fills as soon as a server answers.
        """
        return cast(
            "Discovery",
            self._wrap(
                call(
                    self._inner.discover,
                    service,
                    strategy=strategy,
                    tags=tags,
                    ejection=ejection,
                    cache=cache,
                    wait=wait,
                )
            ),
        )
