"""Which layer a process rejects if the merged configuration is invalid, and what it does when a layer is deleted."""

from __future__ import annotations

from typing import Self

import pytest
from pydantic import model_validator

from recipes import Client, ConfigInvalidError, ConfigStore
from tests.recipes.config.network import Network
from tests.recipes.config.pool import CANARY, Pool, pool_config

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

both_orders = pytest.mark.parametrize(("first", "second"), [("common", "c"), ("c", "common")])


def rejected(*keys: str) -> list[tuple[str, str]]:
    return sorted(("config_rejected", f"configuration {key}") for key in keys)


async def publish(kv: Client, network: Network, key: str, document: object) -> int:
    version = (await kv.put(key, document)).revision
    await network.settle()
    return version


@both_orders
async def test_change_that_conflicts_with_another_layer_is_rejected_until_that_allows_it(
    kv: Client, network: Network, first: str, second: str
) -> None:
    async with pool_config(network, base="common") as config:
        await publish(kv, network, first, {"high": 10})
        version = await publish(kv, network, second, {"low": 20})
        assert (config.current, config.last_error.mod_revision) == (Pool(high=10), version)
        assert network.problems == rejected(second)
        await publish(kv, network, first, {"high": 30})
        assert (config.current, config.last_error, network.problems) == (Pool(low=20, high=30), None, [])


@both_orders
@pytest.mark.parametrize("invalid", ["{", '{"size": 0}', '{"low": 200}'], ids=["syntax", "field", "rule"])
async def test_rejected_layer_does_not_hold_back_a_later_kill_switch(
    kv: Client, network: Network, first: str, second: str, invalid: str
) -> None:
    await kv.put(first, {"size": 2})
    async with pool_config(network, base="common") as config:
        version = await publish(kv, network, first, invalid)
        await publish(kv, network, second, {"enabled": False})
        assert (config.current, config.refused) == (Pool(size=2, enabled=False), 1)
        assert (config.last_error.mod_revision, network.problems) == (version, rejected(first))


@pytest.mark.parametrize("canary_size", [3, 0], ids=["valid", "invalid"])
async def test_rejected_base_does_not_decide_about_a_canary(
    kv: Client, network: Network, store: ConfigStore, canary_size: int
) -> None:
    async with pool_config(network, base="common") as config:
        await publish(kv, network, "common", {"low": 200})
        active = await publish(kv, network, "c", {"size": 2})
        staged = await store.stage({"size": canary_size}, labels=CANARY)
        await network.settle()
        if canary_size:
            assert (config.current, config.version, network.problems) == (Pool(size=3), staged, rejected("common"))
        else:
            assert (config.current, config.version, network.problems) == (Pool(size=2), active, rejected("common", "c"))
            assert config.last_error.mod_revision == staged


async def test_canary_stays_in_use_beside_a_rejected_base_when_the_document_changes(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    async with pool_config(network, base="common") as config:
        await publish(kv, network, "common", {"low": 200})
        staged = await store.stage({"size": 3}, labels=CANARY)
        await network.settle()
        await publish(kv, network, "c", {"size": 2})
        assert (config.current, config.version, network.problems) == (Pool(size=3), staged, rejected("common"))


async def test_each_rejected_layer_gets_its_own_error(kv: Client, network: Network) -> None:
    async with pool_config(network, base="common") as config:
        errors = []
        config.on_invalid(errors.append)
        base = await publish(kv, network, "common", {"size": 0})
        own = await publish(kv, network, "c", {"low": "many"})
        assert [(error.mod_revision, error.reason.split(":")[0]) for error in errors] == [(base, "size"), (own, "low")]
        assert (config.current, config.last_error) == (Pool(), errors[1])


async def test_layer_is_not_rejected_with_the_error_of_a_rule_that_another_one_breaks(
    kv: Client, network: Network
) -> None:
    class Bounded(Pool):
        @model_validator(mode="after")
        def check_size(self) -> Self:
            if self.size > self.high:
                raise ValueError("the pool is too large")
            return self

    async with pool_config(network, base="common", model=Bounded, default=Bounded()) as config:
        errors = []
        config.on_invalid(errors.append)
        await publish(kv, network, "common", {"low": 200})
        await publish(kv, network, "c", {"size": 150})
        assert [error.reason.rpartition(", ")[2] for error in errors] == [
            "the bounds are reversed",
            "the pool is too large",
        ]


async def test_ambiguous_number_is_rejected_in_the_base_that_has_it(kv: Client, network: Network) -> None:
    await kv.put("common.yaml", "size: 2")
    async with pool_config(network, base="common.yaml") as config:
        await publish(kv, network, "common.yaml", "size: 010")
        await publish(kv, network, "c", {"enabled": False})
        assert (config.current, network.problems) == (Pool(size=2, enabled=False), rejected("common.yaml"))


@pytest.mark.parametrize(
    ("base", "own", "blamed"),
    [
        ("{", "{}", "common"),
        ('{"size": 0}', "{}", "common"),
        ("{}", '{"size": 0}', "c"),
        ("{}", '{"low": 200}', "c"),
    ],
)
async def test_start_error_names_the_version_at_fault(
    kv: Client, network: Network, base: str, own: str, blamed: str
) -> None:
    versions = {key: (await kv.put(key, document)).revision for key, document in (("common", base), ("c", own))}
    with pytest.raises(ConfigInvalidError) as caught:
        await pool_config(network, base="common", default=None).open()
    assert caught.value.mod_revision == versions[blamed]
    assert f"`kvctl config history {blamed} " in caught.value.__notes__[0]


@pytest.mark.parametrize(
    ("deleted", "options", "is_kept"),
    [
        ("c", {}, False),
        ("c", {"default": None}, True),
        ("c", {"on_deleted": "keep"}, True),
        ("common", {}, False),
        ("common", {"default": None}, False),
        ("common", {"on_deleted": "keep"}, True),
    ],
)
async def test_deleted_layer_is_kept_on_request_or_if_the_bases_would_hide_its_loss(
    kv: Client, network: Network, deleted: str, options: dict[str, object], is_kept: bool
) -> None:
    for key in ("c", "common"):
        await kv.put(key, {"size": 2} if key == deleted else {"low": 1})
    async with pool_config(network, base="common", **options) as config:
        await kv.delete(deleted)
        await network.settle()
        assert config.current == (Pool(size=2, low=1) if is_kept else Pool(low=1))
        assert network.problems == (rejected(deleted) if is_kept else [])


@pytest.mark.parametrize("base", [None, "common"])
async def test_start_without_a_default_takes_a_deleted_document_from_the_history(
    kv: Client, network: Network, store: ConfigStore, base: str | None
) -> None:
    await kv.put("common", {})
    await store.publish({"size": 2})
    await kv.delete("c")
    async with pool_config(network, base=base, default=None) as config:
        assert (config.current, network.problems) == (Pool(size=2), rejected("c"))


class Connected(Pool):
    database: str


@pytest.mark.parametrize(
    "edits",
    [
        [("c", {"low": 200}), ("common", {"database": "b"})],
        [("region", {"high": 1}), ("common", {"database": "b"}), ("c", {"low": 5, "enabled": False})],
        [("region", {"high": 10}), ("c", {"low": 20}), ("region", {"high": 10, "enabled": False})],
        [("region", {"high": 10}), ("c", {"low": 20}), ("region", {"high": 10})],
        [("common", None)],
    ],
    ids=["base edited later", "two bases", "conflict", "base published again", "required base deleted"],
)
async def test_new_process_chooses_the_versions_that_a_running_one_kept(
    kv: Client, network: Network, edits: list[tuple[str, object]]
) -> None:
    options = {"base": ["common", "region"], "model": Connected, "default": Connected(database="localhost")}
    await ConfigStore(kv, "common").publish({"database": "a"})
    await kv.put("c", {"low": 5})
    async with pool_config(network, **options) as running:
        for key, document in edits:
            await (kv.delete(key) if document is None else kv.put(key, document))
            await network.settle()
    async with pool_config(network, **options) as started:
        assert (started.current, started.current.low, started.refused) == (running.current, 5, 1)
