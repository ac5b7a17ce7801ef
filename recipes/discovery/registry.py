"""Registering and finding the instances of services.

- :mod:`recipes.discovery.registration` keeps the record of one instance;
- :mod:`recipes.discovery.discovery` follows the instances of a service;
- :mod:`recipes.formats` says how a record is written.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from datetime import timedelta
from pathlib import Path
from types import MappingProxyType

from recipes._base.arguments import duration, whole_number
from recipes._base.instance import Instance, Status
from recipes.client.client import Client
from recipes.client.session import check_ttl
from recipes.discovery.discovery import Discovery
from recipes.discovery.health_check import CHECK_FAILURES, Check
from recipes.discovery.load_balancing import Ejection, Strategy
from recipes.discovery.registration import ID_BYTES, Registration
from recipes.formats import Format, FormatName, SkyDns, format_of


class Registry:
    """Registers and finds services.

    Args:
        client: The client; services are below its namespace.
        format: How records are written: ``native``, ``grpc-naming`` for Go's gRPC resolver, ``skydns`` for CoreDNS, or
            a :class:`~recipes.formats.Format`.
    """

    def __init__(self, client: Client, *, format: FormatName | Format = "native") -> None:
        self._client = client
        self._format = format_of(format)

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
        check: Check | None = None,
        check_interval: float | timedelta | None = None,
        check_failures: int = CHECK_FAILURES,
        wait: bool = True,
        drain: float | timedelta = 0.0,
    ) -> Registration:
        """Return a registration, which registers the instance once it is entered: ``async with`` it.

        ``await open()`` and ``close()`` do the same as entering and leaving.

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
            check: An ``async`` function that returns whether the instance can do its work. The instance is registered
                only while that is so. The start does not wait for the first success, so the check may call the
                program's own address.
            check_interval: Seconds between two checks, and the most that one may take; a third of ``ttl`` by default.
            check_failures: How many checks fail in a row before the instance is taken out.
            wait: Whether entering waits until the servers have the record, and fails when none can be reached. With
                False the program starts at once, and is registered as soon as that is possible.
            drain: Seconds for which the instance is marked as draining when it is left, before its record goes: so that
                clients stop choosing it while it can still answer.

        ::

            async with Registry(kv).register("payments", "10.0.0.5:8443", metadata={"zone": "a"}, ttl=10):
                await serve()
        """
        if instance_id == "":
            raise ValueError("instance_id is empty: give one, or None for a random one")
        name = secrets.token_hex(ID_BYTES) if instance_id is None else instance_id
        instance = Instance(
            service,
            self._format.label(name) if isinstance(self._format, SkyDns) else name,
            address,
            MappingProxyType(dict(metadata or {})),
            weight,
            tuple(tags),
            version,
            Status(status),
        )
        ttl = check_ttl(ttl)
        interval = ttl / 3 if check_interval is None else duration("check_interval", check_interval)
        drain = duration("drain", drain, zero=True)
        return Registration(
            self._client,
            instance,
            ttl,
            self._format,
            check,
            interval,
            wait=wait,
            drain=drain,
            has_random_id=instance_id is None,
            check_failures=whole_number("check_failures", check_failures),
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
        """Return a view of a service's instances: ``async with`` it.

        Args:
            service: The service's name.
            strategy: How ``pick()`` chooses; :class:`~recipes.discovery.load_balancing.RoundRobin` by default.
            tags: Only instances that have all of these.
            ejection: When an instance that fails is left out for a while.
            cache: A file that keeps the view, so that it can be opened while no server can be reached.
            wait: Whether opening the view fails when no server can be reached and there is no cache. With False the
                view begins empty then, and fills as soon as a server answers.
        """
        return Discovery(
            self._client,
            service,
            strategy=strategy,
            tags=tags,
            ejection=ejection,
            cache=cache,
            wait=wait,
            format=self._format,
        )
