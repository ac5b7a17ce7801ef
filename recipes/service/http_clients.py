"""The clients that ``Service.httpx()`` returns. They share their views, and outlive a restart of the service."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from importlib import import_module
from typing import Any
from weakref import WeakSet

from recipes.routing.extras import requires_extra
from recipes.routing.httpx_transports import CONNECTION_OPTIONS, transport_class
from recipes.routing.resolver import AnyClient, Listed, Resolver
from recipes.service.runtime import Runtime


class HttpClients(Resolver):
    """A resolver that is one of a service's resources. Stopping the service closes its views and connections."""

    def __init__(self, runtime: Runtime, client: AnyClient) -> None:
        super().__init__(client)
        self._runtime = runtime
        self._transports: WeakSet[Any] = WeakSet()
        runtime.add_resource(self)

    def create(self, library: str, services: Iterable[Listed], options: dict[str, Any]) -> Any:
        """Return a client of ``httpx`` or ``httpx2``."""
        with requires_extra(library):
            module = import_module(library)
        connection = {name: options.pop(name) for name in CONNECTION_OPTIONS & options.keys()}
        transport = transport_class(module, blocking=self._is_blocking)(self, services=services, **connection)
        self._transports.add(transport)
        return (module.Client if self._is_blocking else module.AsyncClient)(transport=transport, **options)

    def _may_be_service(self, host: str) -> bool:
        return super()._may_be_service(host) and bool(self._runtime.running_loop(f"call {host!r}"))

    async def open(self) -> None:
        """Open the views of the listed services, so that they are filled if the cluster fails before the first call."""
        await asyncio.gather(*map(self._open_once, list(self._names)))

    async def close(self) -> None:
        """Close the connections and views."""
        for transport in list(self._transports):
            if self._is_blocking:
                transport.close()
            else:
                await transport.aclose()
        await self._close()
