"""Lists the names under a root without reading their keys: ``queues/mail/..`` and ``queues/print/..`` are two names."""

from __future__ import annotations

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.ctl.inventory.reading.access import read_permitted, relative
from recipes.ctl.inventory.reading.scanning import KeyRange
from recipes.jobs.queue.keys import queue_base

PAGE_KEYS = 100


async def names_below(client: Client, root: str) -> list[str]:
    """Return the distinct path segments that follow a root, sorted, as far as the user may read their keys.

    This costs at most one small request per name, however many keys the name has. ``root`` must end in a slash.
    """

    async def read(span: KeyRange) -> list[str]:
        start, end = relative(client, span)
        names = []
        while start < end:
            page = await client.range(start, range_end=end, limit=PAGE_KEYS, keys_only=True)
            for item in page:
                name, slash, _ = item.key.removeprefix(root).partition("/")
                names.append(name)
                # Skip the remaining keys of this name. "0" is the character after "/" in ASCII.
                start = to_bytes(f"{root}{name}0") if slash else item.raw_key + b"\0"
            if not page.more:
                break
        return names

    return sorted(set(await read_permitted(client, root, read)))


async def is_unknown_queue(client: Client, name: str) -> bool:
    """Return whether a queue has no keys, which suggests a mistyped name.

    The result is False if the user may not read all of the queue's keys.
    """
    found = await if_permitted(client.range(queue_base(name), prefix=True, limit=1, keys_only=True), None)
    return found is not None and found.first is None
