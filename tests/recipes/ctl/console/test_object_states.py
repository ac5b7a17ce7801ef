"""Every link and form works in every state of the object that its page shows."""

from __future__ import annotations

import json
from collections import deque
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest

from recipes import Client, ConfigStore, Queue, Topic
from recipes.ctl.console.pages import ROUTES
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.console.form_client import Form, FormClient
from tests.recipes.ctl.console.samples import store_schema
from tests.recipes.ctl.console.visitors import own_node, visitor

__all__ = ["own_node", "visitor"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

VALUES = {
    "absent": None,
    "deleted": None,
    "empty": b"",
    "invalid": b"}",
    "binary": b"\xff\x00",
    "scalar": b'"\\ud800"',
    "nested": b"[" * 50_000 + b"]" * 50_000,
    "huge": json.dumps({"text": "word " * 90_000}).encode(),
}
NAMES = ("key", "queue", "id", "topic", "job", "lock", "service", "pool", "group", "worker", "user", "member")


def kind_of(address: str) -> tuple[object, ...]:
    """Return what tells a page from others: its path, its arguments' names, and the object unless it is auxiliary."""
    split = urlsplit(address)
    arguments = dict(parse_qsl(split.query))
    key = arguments.get("key", "")
    return split.path, *sorted(arguments), key if key.startswith("app") and "@" not in key else ""


async def crawl(visitor: FormClient, addresses: list[str]) -> set[str]:
    """Open each kind of page, and then press each kind of button. Return the buttons' labels."""
    links = deque(addresses)
    forms: deque[Form] = deque()
    seen: set[tuple[object, ...]] = set()
    labels = set()
    while links or forms:
        await (visitor.get(links.popleft()) if links else visitor.send(forms.popleft()))
        assert visitor.status < 500, (visitor.path, visitor.text)
        for link in visitor.links("/"):
            if kind_of(link) not in seen and not link.startswith(("/static", "/members/snapshot")):
                seen.add(kind_of(link))
                links.append(link.partition("#")[0])
        for label, form in visitor.buttons():
            if (kind := (label, *sorted(form.fields), *kind_of(form.action))) not in seen:
                seen.add(kind)
                labels.add(label)
                forms.appendleft(form)
    return labels


@pytest.mark.parametrize("state", VALUES)
async def test_no_link_or_form_fails_in_any_state(own_node: EmbeddedNode, visitor: FormClient, state: str) -> None:
    keys = {"app": '{"db": {"host": "a"}}', "app.yaml": "db: {host: a}", "app.toml": "db.host = 'a'"}
    value = VALUES[state]
    async with Client(own_node.endpoint, timeout=30) as kv:
        await store_schema(kv, "app")
        for key, document in keys.items() if state != "absent" else ():
            await ConfigStore(kv, key).publish(document)
            await ConfigStore(kv, key).stage(document, percent=10)
            await (kv.delete(key) if value is None else kv.put(key, value))
        if value is not None:
            await kv.put("app-tree/field", value)
            await Queue(kv, "app").put(value, id="app")
            await Topic(kv, "app").publish(value)
    addresses = [f"{path}?key={key}" for key in keys for path in ("/configurations", "/keys", "/keys/edit")]
    addresses += ["/configurations?key=app-tree&tree=yes", "/queues/jobs?queue=app&id=app", "/topics?topic=app"]
    labels = await crawl(visitor, addresses)
    last = {"absent": "Write anyway", "deleted": "Write"}.get(state, "Delete")
    assert {"Preview changes", "Continue editing", last} <= labels


@pytest.mark.parametrize("name", ["missing", "a/../b/", " ", "\0"])
async def test_no_page_or_form_fails_for_an_unknown_or_invalid_name(visitor: FormClient, name: str) -> None:
    await visitor.get("/users")
    xsrf = visitor.form("/users").fields["_xsrf"]
    for path in (*(route.path for route in ROUTES), "/members/snapshot"):
        address = f"{path}?{urlencode(dict.fromkeys(NAMES, name))}"
        await visitor.get(address)
        assert visitor.status < 500, address
        await visitor.send(Form(address, {"_xsrf": xsrf}))
        assert visitor.status < 500, address
