"""``once``: lists run-once tasks and their outcomes."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import Record, one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.reading.access import scan_permitted
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.reading.leases import lease_ttls
from recipes.jobs.once.keys import ONCE, RECORD
from recipes.jobs.once.once import OnceRecord as Work


def run(invocation: Invocation) -> None:
    """Print all started, failed and completed tasks, or only the named one."""
    name = one_name(invocation, "name")
    found = listed(invocation, RecipeKind.ONCE, lambda client: _records(client, name), name)
    show(invocation, found, ("name", "state", "owner", "text", "seconds_left"))


async def _records(client: Client, name: str | None) -> list[Record]:
    found = await scan_permitted(client, ONCE if name is None else f"{ONCE}{name}{RECORD}")
    lives = await lease_ttls(client, (item.lease_id for item in found))
    records: list[Record] = []
    for item in found:
        if not item.key.endswith(RECORD):
            continue
        work = Work.decode(item)
        records.append(
            {
                "name": item.key.removeprefix(ONCE).removesuffix(RECORD),
                "state": work.state,
                "owner": work.owner,
                "text": work.text,
                "seconds_left": lives[item.lease_id].left if item.lease_id else None,
            }
        )
    return records
