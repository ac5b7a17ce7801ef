"""``svc.register``, ``svc.discover`` and the HTTP clients that call other services."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import (
    Any,
    cast,
)

from recipes._base.arguments import duration, whole_number
from recipes.discovery.discovery import Discovery
from recipes.discovery.health_check import Check
from recipes.discovery.load_balancing import Strategy
from recipes.discovery.outlier_ejection import Ejection
from recipes.discovery.own_address import LOOPBACK, PORT_MAX, is_bare_host, join_host_port
from recipes.discovery.shared_registration import SharedRegistration
from recipes.routing.resolver import AnyClient, Listed
from recipes.service.core import ServiceCore
from recipes.service.handler_signature import HandlerSignature
from recipes.service.http_clients import HttpClients
from recipes.service.recipe_use import RecipeUse
from recipes.service.registration import Announcer


class DiscoveryDeclarations(ServiceCore):
    """Declares the service's registration and its views of other services."""

    def register(
        self,
        *,
        port: int | None = None,
        address: str | None = None,
        check: Check | str | None = "tcp",
        drain: float | timedelta = 5.0,
        metadata: Mapping[str, str] | None = None,
        tags: Iterable[str] = (),
        weight: float = 1.0,
        version: str = "",
    ) -> None:
        """Register this process as an instance of the service while it runs.

        The worker processes of one server share one record. At SIGTERM the instance is marked as draining, and the
        server gets the signal ``drain`` seconds later.

        Args:
            port: The port to register, with the address from which this machine reaches the cluster.
            address: ``HOST:PORT`` to register instead; or only the host, together with ``port``.
            check: The instance is listed only while this passes: ``"tcp"`` (its port accepts connections), a URL that
                responds with 2xx, a function that returns a bool, or None for no check.
            drain: Seconds that callers get to stop choosing the instance before its port closes.
            metadata: Key-value labels.
            tags: Tags that callers can filter by.
            weight: The instance's share of the calls.
            version: The version of its software.
        """
        self._runtime.check_not_running("register")
        if self._is_duplicate("register") and self._runtime.announcer is not None:
            raise ValueError(f"service {self.name!r} is already registered; use Registry.register for a second port")
        if port is not None:
            whole_number("port", port, most=PORT_MAX)
            if address and not is_bare_host(address):
                raise ValueError(f"address={address!r}: together with port=, give only the host")
            address = address and join_host_port(address.strip("[]"), port)
        elif not address:
            raise ValueError('register() needs port=8000 or address="10.0.0.5:8000"')
        if callable(check):
            signature = HandlerSignature(check, "register")
            check = cast(Check, partial(self._invoker(check, signature, None, self.name), None, dict))
        create = partial(
            SharedRegistration.of,
            self.name,
            ttl=self._ttl,
            check=check,
            metadata=metadata,
            tags=tuple(tags),
            weight=weight,
            version=version,
        )
        create(self._runtime.client, address or f"{LOOPBACK}:{port}").discard()  # validates the arguments now
        self._runtime.announcer = Announcer(create, address or "", port or 0, duration("drain", drain, zero=True))

    def _discover(
        self,
        service: str,
        strategy: Strategy | None,
        tags: Iterable[str],
        ejection: Ejection | None,
        cache: str | Path | None,
    ) -> Discovery:
        self._runtime.check_not_running("discover")
        client = self._runtime.client
        view = Discovery(client, service, strategy=strategy, tags=tags, ejection=ejection, cache=cache, wait=False)
        self._runtime.resources.append(view)
        self._uses.add(RecipeUse("discovery", service))
        return view

    def _http_client(self, library: str, client: AnyClient, services: Iterable[Listed], options: dict[str, Any]) -> Any:
        if library == "httpx" and find_spec("httpx") is None and find_spec("httpx2") is not None:
            library = "httpx2"
        if self._http_clients is None:
            self._http_clients = HttpClients(self._runtime, client)
        created = self._http_clients.create(library, services, options)
        self._uses.update(RecipeUse("discovery", name) for name in self._http_clients.listed_names)
        return created
