"""Finds the blocking proxy of an asynchronous class, without importing any proxy.

The proxies import the bridge, which has to wrap results in proxies. To keep imports pointing down, the bridge asks this
registry, and the package's ``__init__``, which exports the proxies and always runs first, supplies the loader.
"""

from __future__ import annotations

from collections.abc import Callable

from recipes.sync.proxy_table import PROXIED


class ProxyRegistry:
    """Maps asynchronous classes to their proxies.

    Attributes:
        load: Imports and returns the proxy of a class that has one. Proxies load on demand, for a fast startup.
    """

    load: Callable[[type], type]

    def find(self, kind: type) -> type | None:
        """Return the proxy of a class, or of its nearest base that has one. None for a plain value."""
        if f"{kind.__module__}.{kind.__qualname__}" in PROXIED:
            return self.load(kind)
        # Internal subclasses, such as a service's client or a share of a session, have the interface of their base.
        return None if kind.__base__ is None else self.find(kind.__base__)


registry = ProxyRegistry()
