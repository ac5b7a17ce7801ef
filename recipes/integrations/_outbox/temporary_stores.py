"""Recognises the stores of ``recipes.testing``, which last no longer than a test run.

Their ports are listed in an environment variable. So the programs that a test starts recognise them too, and the stores
themselves stay empty.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from kvserver.system.host_port import split_host_port

PORTS_VARIABLE = "RECIPES_TEMPORARY_STORE_PORTS"

_lock = threading.Lock()
_own_ports: set[str] = set()
"""The ports of the temporary stores that this process has listed, in case a test replaces the environment."""


def is_temporary(port: int) -> bool:
    """Return whether a temporary store listens on a port."""
    return str(port) in _own_ports or str(port) in _listed_ports()


@contextmanager
def temporary_store(endpoint: str) -> Iterator[None]:
    """List the store at ``host:port`` as temporary."""
    _, port = split_host_port(endpoint)
    with _lock:
        _own_ports.add(port)
        _list_ports(_listed_ports() | {port})
    try:
        yield
    finally:
        with _lock:
            _own_ports.discard(port)
            _list_ports(_listed_ports() - {port})


def _listed_ports() -> set[str]:
    return set(os.environ.get(PORTS_VARIABLE, "").split())


def _list_ports(ports: set[str]) -> None:
    if ports:
        os.environ[PORTS_VARIABLE] = " ".join(sorted(ports))
    else:
        os.environ.pop(PORTS_VARIABLE, None)
