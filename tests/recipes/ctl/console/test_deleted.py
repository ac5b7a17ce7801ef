"""The deleted keys of a folder, and their way back."""

from __future__ import annotations

import pytest

from recipes import Client
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import deleted
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from tests.recipes.conftest import not_through_proxy
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.console.samples import HOSTILE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio,
    not_through_proxy("does not answer progress requests"),
    pytest.mark.one_server_suffices,
]


@pytest.fixture(autouse=True)
def _short_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare the history of all other tests."""
    monkeypatch.setattr(deleted, "SEARCHED_REVISIONS_MAX", 300)


async def test_console_undelete_restores_only_previewed_keys_and_skips_those_changed_since(
    ann: FormClient, kv: Client, namespace: str
) -> None:
    for key in (*HOSTILE, b"theirs", b"kept"):
        await kv.put(key, key)
    await kv.delete("", prefix=True)
    await kv.put("kept", "newer")
    await ann.get(f"/keys?below={namespace}")
    assert "<img src=x" not in await ann.get(ann.link("/keys/deleted"))
    assert "<img src=x" not in await ann.get(ann.link("/keys/undelete"))
    assert f"Restore {len(HOSTILE) + 1} keys?" in ann.text
    await kv.put("theirs", "newer")
    await kv.delete("kept")
    await ann.send(ann.form("/keys/undelete"))
    assert f"Restored {len(HOSTILE)} keys. 1 key skipped" in ann.text
    found = {item.key.encode(errors="surrogateescape"): item.value for item in await kv.range("", prefix=True)}
    assert found == {key: key for key in HOSTILE} | {b"theirs": b"newer"}


async def test_console_paginates_older_deletions(
    ann: FormClient, kv: Client, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deleted, "DELETIONS", 1)
    for key in ("apple", "pear", "plum"):
        await kv.put(key, "")
        await kv.delete(key)
    revision = (await kv.put("plum", "")).revision
    await ann.get(f"/keys/deleted?below={namespace}")
    assert [key in ann.text.split() for key in ("apple", "pear", "plum")] == [False, True, False]
    await ann.get(ann.link(f"/keys/deleted?below={namespace}&until"))
    assert "apple" in ann.text.split()
    for wrong in (0, revision, 10**15):
        assert "deleted nothing here" in await ann.get(f"/keys/undelete?below={namespace}&revision={wrong}")


async def test_read_only_console_has_no_undelete_form(endpoint: str, kv: Client, namespace: str) -> None:
    await kv.put("apple", "")
    revision = (await kv.delete("apple")).revision
    async with Console(ClusterAccess((endpoint,), timeout=30), Options(port=0, read_only=True)) as console:
        bob = FormClient(console.url)
        assert "apple" in await bob.get(f"/keys/undelete?below={namespace}&revision={revision}")
        assert not bob.forms("/keys/undelete")
