"""A visitor of a console that has a server of its own, and the steps to sign in."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.console.form_client import FormClient


@pytest.fixture
def own_node() -> Iterator[EmbeddedNode]:
    """A server for one test, whose forms compact the history and change the users."""
    with EmbeddedNode() as node:
        yield node


@pytest_asyncio.fixture
async def visitor(own_node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FormClient]:
    monkeypatch.setattr("recipes.ctl.console.pages.configurations.REFUSAL_SECONDS", 0.001)
    async with Console(ClusterAccess((own_node.endpoint,), timeout=30), Options(port=0)) as console:
        yield FormClient(console.url)


async def sign_in(url: str, user: str) -> FormClient:
    person = FormClient(url)
    await person.get("/keys")
    assert (person.status, "Sign in" in person.text) == (401, True)
    await person.send(person.form("/sign-in"), user=user, password=f"{user}'s")
    assert person.status == 200, person.text
    return person
