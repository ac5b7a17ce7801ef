"""Lists the names under a root without reading their keys: ``queues/mail/..`` and ``queues/print/..`` are two names."""

from __future__ import annotations

from recipes.client.client import Client

PAGE_KEYS = 100


async def names_below(client: Client, root: str) -> list[str]:
    """Return the distinct path segments that follow a root, sorted.

    This costs at most one small request per name, however many keys the name has. ``root`` must end in a slash.
    """
    names: set[str] = set()
    start = root
    while True:
        page = await client.range(start, range_end=root[:-1] + "0", limit=PAGE_KEYS, keys_only=True)
        for item in page:
            name, slash, _ = item.key.removeprefix(root).partition("/")
            names.add(name)
            start = f"{root}{name}0" if slash else item.key + "\0"  # "0" follows "/": skip this name's keys
        if not page.more:
            return sorted(names)
