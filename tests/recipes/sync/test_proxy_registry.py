"""Proxies are imported by name and on demand, so only loading them shows that their table is right."""

from __future__ import annotations

from pkgutil import resolve_name

from recipes.sync.proxy_registry import registry
from recipes.sync.proxy_table import PROXIED


def test_every_proxied_class_loads_its_own_proxy():
    proxies = [registry.find(resolve_name(path)) for path in PROXIED]
    expected = [path.replace("recipes.", "recipes.sync.", 1) for path in PROXIED]
    assert [f"{proxy.__module__}.{proxy.__name__}" for proxy in proxies] == expected
