"""Long tables are shown one page at a time."""

from __future__ import annotations

import re
from urllib.parse import quote

import pytest

from recipes import Client
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.inventory.bulk_keys import fill

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


def rows(ann: FormClient) -> list[int]:
    return sorted({int(number) for number in re.findall(r"row(\d{3})", ann.text)})


async def follow(ann: FormClient, page: str, label: str) -> str:
    (address,) = re.findall(rf'<a href="([^"]*)">{label}</a>', page)
    return await ann.get(address.replace("&amp;", "&"))


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("/queues?", "queues/row{:03}/dead/100/a"),
        ("/work?", "work.results/row{:03}/a"),
        ("/topics?", "topics/row{:03}/00000000-1"),
        ("/partitions?", "partitions/row{:03}/count"),
        ("/partitions?group=g&", "partitions/g/members/row{:03}"),
        ("/services?", "services/row{:03}/a"),
        ("/services?service=web&", "services/web/row{:03}"),
        ("/timetables?", "fires.last/row{:03}"),
        ("/work?pool=p&", "work/p/workers/row{:03}"),
    ],
)
async def test_console_pagination_shows_each_row_on_exactly_one_page(
    kv: Client, ann: FormClient, namespace: str, path: str, key: str
) -> None:
    await fill(kv, map(key.format, range(103)))
    first = await ann.get(f"{path}in={quote(namespace)}")
    assert rows(ann) == list(range(100))
    await follow(ann, first, "Next")
    assert rows(ann) == [100, 101, 102]
    assert "101 to 103 of 103" in ann.text
    await ann.get(f"{path}in={quote(namespace)}&from=5000&path=x")
    assert rows(ann) == [100, 101, 102]


async def test_console_drops_dead_letters_from_a_later_page(kv: Client, ann: FormClient, namespace: str) -> None:
    for number in range(102):
        await kv.put(f"queues/mail/dead/100/{number:03}", f"row{number:03}")
    await follow(ann, await ann.get(f"/queues?queue=mail&in={quote(namespace)}"), "Next")
    assert "101 to 102 of 102" in ann.text
    for item, left in (("101", [100]), ("100", list(range(100)))):
        assert int(item) in rows(ann)
        await ann.send(ann.form("/queues"), drop=item)
        await ann.send(ann.form("/queues"))
        assert rows(ann) == left
