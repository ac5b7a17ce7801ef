"""A stand-in for the system's resolver."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pytest

Hosts = dict[str, list[str] | Callable[[], list[str]]]


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    """The addresses of the names that end in ``.test``, within this process. A name without an entry is unknown."""
    table: Hosts = {}
    real = socket.getaddrinfo

    def getaddrinfo(host: object, *arguments: object, **options: object) -> list[tuple]:
        if not str(host).endswith(".test"):
            return real(host, *arguments, **options)
        if (entry := table.get(host)) is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in (entry() if callable(entry) else entry)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return table
