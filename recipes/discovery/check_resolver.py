"""Resolves the host names of HTTP health checks. It is imported on first use, because it needs Tornado."""

from __future__ import annotations

import socket
from typing import Any

from tornado.netutil import DefaultLoopResolver, Resolver

from kvserver.system.dialing import resolve_with_ports, socket_address


class _SharedLookupResolver(Resolver):
    """Runs one lookup per name. With Tornado's default, the checks of a hanging name fill the loop's thread pool."""

    async def resolve(
        self, host: str, port: int, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[tuple[int, Any]]:
        found = [socket_address(*address) for address in await resolve_with_ports(host, port)]
        usable: list[tuple[int, Any]] = [entry for entry in found if family in (socket.AF_UNSPEC, entry[0])]
        if not usable:
            raise OSError(f"{host} has no address of the family {family.name}")
        return usable


def replacement_for(resolver_class: type) -> Resolver | None:
    """Return a replacement for Tornado's default resolver, or None if the application has chosen another one."""
    return _SharedLookupResolver() if resolver_class is DefaultLoopResolver else None
