"""Finds the configurations in a store.

A configuration can have any key, so it is recognized by its auxiliary keys, such as its history or schema
(:mod:`recipes.ctl.inventory.reading.key_classifier`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.txn import Get
from recipes.config.admin.config_form import recorded_form
from recipes.ctl.inventory.reading.access import read_permitted
from recipes.ctl.inventory.reading.batching import read_together
from recipes.ctl.inventory.reading.key_classifier import RecipeKind, role_of
from recipes.ctl.inventory.reading.scanning import KeyRange, KeyScan, shared_bulk_prefix


@dataclass(frozen=True, slots=True)
class Configuration:
    """The location of a configuration.

    Attributes:
        key: The configuration's key.
        is_tree: Whether it has one key per field instead of a single document.
    """

    key: str
    is_tree: bool = False


async def configuration_keys(client: Client, prefix: str = "") -> list[str]:
    """Return the keys of the configurations under a prefix that the user may read. Backlogs are skipped."""

    async def read(span: KeyRange) -> list[str]:
        found = set()
        scan = KeyScan(client, span)
        async for batch in scan.batches():
            if skipped := shared_bulk_prefix(batch):
                scan.skip(skipped)
                continue
            roles = (role_of(to_text(kv.key)) for kv in batch if b"@" in kv.key)
            found |= {role.name for role in roles if role is not None and role.kind is RecipeKind.CONFIGURATION}
        return list(found)

    return below(to_text(client.namespace), await read_permitted(client, prefix, read))


def below(namespace: str, names: Sequence[str]) -> list[str]:
    """Return the sorted keys of the configurations in a namespace, given their full names.

    >>> below("shop/", ["shop/b", "shop/a", "shop/a", "other/c"])
    ['a', 'b']
    """
    return sorted({name.removeprefix(namespace) for name in names if name.startswith(namespace)} - {""})


async def locate(client: Client, keys: Sequence[str]) -> list[Configuration]:
    """Return whether each configuration is a document or a tree. If that is not recorded, infer it from its keys."""

    async def read(client: Client, key: str) -> Configuration:
        if (form := await recorded_form(client, key)) is not None:
            return Configuration(key, form.is_tree)
        found = await client.txn(then=[Get(key, count_only=True), Get(f"{key}/", prefix=True, count_only=True)])
        return Configuration(key, not found.range(0).count and found.range(1).count > 0)

    return await read_together(client, keys, lambda view, key: if_permitted(read(view, key), Configuration(key)))
