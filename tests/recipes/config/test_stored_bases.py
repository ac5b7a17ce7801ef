"""What the tools report about bases, and about edits that leave a base's entries in effect."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from kvserver.errors import Code
from recipes import ConfigStore
from recipes.config.admin import processes
from recipes.config.admin.stored_bases import merged_view
from recipes.errors import ClientError, ConfigInvalidError
from tests.recipes.config.commands import store_schemas

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Shop(BaseModel):
    size: int = 1
    upstreams: dict[str, int] = {}


def denied():
    return ClientError(Code.PERMISSION_DENIED, "etcdserver: permission denied")


@pytest.mark.parametrize(
    ("document", "problem"), [("[1]", "common is not a group of fields"), ("{", "common cannot be parsed")]
)
async def test_merged_view_names_a_base_that_cannot_be_used(kv, store, document, problem):
    await store_schemas(kv, "c", Shop())
    await kv.put("common", document)
    base, _ = (await merged_view(store)).layers
    assert (base.current, base.problem, base.is_denied) == (None, problem, False)


async def test_merged_view_marks_a_base_that_the_user_may_not_read(kv, store, monkeypatch):
    read = ConfigStore._read

    async def deny_the_base(self, *args, **options):
        if self.key == "common":
            raise denied()
        return await read(self, *args, **options)

    await store_schemas(kv, "c", Shop())
    monkeypatch.setattr(ConfigStore, "_read", deny_the_base)
    base, own = (await merged_view(store)).layers
    assert (base.is_denied, own.is_denied) == (True, False)
    assert "may not read common" in base.problem


async def test_process_list_says_that_it_ignores_a_base_that_the_user_may_not_read(kv, store, monkeypatch):
    read = processes.read_layer_reports

    async def deny_the_base(layer):
        if layer.key == "common":
            raise denied()
        return await read(layer)

    await store_schemas(kv, "c", Shop())
    monkeypatch.setattr(processes, "read_layer_reports", deny_the_base)
    listing = processes.ProcessList(store)
    await listing.read()
    assert listing.notes == ["this user may not read the status of common, so the states ignore that layer"]


@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [
        ({"east": 2}, {}, True),
        ({}, {}, False),
        ({"east": 2}, {"east": 3}, False),
        ({"east": 2, "west": 2}, {"east": 2}, True),
    ],
    ids=["emptied", "empty before", "never overridden", "removed"],
)
async def test_publish_warns_of_a_surviving_entry_only_if_it_looks_like_a_removal(
    kv, store, caplog, before, after, warns
):
    await kv.put("common", {"upstreams": {"west": 1}})
    await kv.put("c", {"upstreams": before})
    await store_schemas(kv, "c", Shop())
    await store.publish({"size": 2, "upstreams": after})
    assert ("common still supplies upstreams.west" in caplog.text) is warns


async def test_merged_view_prefers_the_later_base(kv, store):
    await store_schemas(kv, "c", Shop(), base=["common", "eu"])
    await kv.put("common", {"size": 2})
    await kv.put("eu", {"size": 3})
    assert (await merged_view(store)).document == {"size": 3}


async def test_edit_of_a_base_ignores_a_configuration_that_has_moved_to_another_base(kv, caplog):
    await kv.put("c", {"size": 2})
    await store_schemas(kv, "c", Shop(), base="common")
    await store_schemas(kv, "c", Shop(), base="eu")
    await ConfigStore(kv, "common").update({"size": 3})
    assert "overrides" not in caplog.text
    await ConfigStore(kv, "eu").update({"size": 3})
    assert "c overrides size" in caplog.text


async def test_schema_without_a_list_of_bases_is_used_and_a_starting_process_adds_the_list(kv, store):
    await kv.put("c@schema", Shop.model_json_schema())
    with pytest.raises(ConfigInvalidError, match="size: should be an integer"):
        await store.update({"size": "large"})
    await store.update({"size": 2})
    assert (await merged_view(store)).bases == []
    await store_schemas(kv, "c", Shop())
    assert (await merged_view(store)).bases == ["common"]
