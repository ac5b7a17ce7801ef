"""Names below a root, without reading what they have: ``queues/mail/..`` and ``queues/print/..`` are two queues."""

from __future__ import annotations

from recipes.client.client import Client

PAGE_KEYS = 100


async def names_below(client: Client, root: str) -> list[str]:
    """Return what stands between a root and the next slash, each name once and in order.

    Costs at most one small request a name, however many keys it has.

    Args:
        client: The client.
        root: What all keys begin with, up to a slash.
    """
    names: set[str] = set()
    start = root
    while True:
        page = await client.range(start, range_end=root[:-1] + "0", limit=PAGE_KEYS, keys_only=True)
        for item in page:
            name, slash, _ = item.key.removeprefix(root).partition("/")
            names.add(name)
            start = f"{root}{name}0" if slash else item.key + "\0"  # "0" comes after "/": behind all keys of this name
        if not page.more:
            return sorted(names)
