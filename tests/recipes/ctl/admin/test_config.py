"""``kvctl config`` with a program that uses the configuration: what does not fit is told to who publishes it."""

from __future__ import annotations

import json
import re

import pydantic
import pytest

from recipes import Client, ConfigStore, Flag, HotConfig
from tests.recipes.conftest import Connect
from tests.recipes.ctl.admin.commands import SECONDS, Kvctl, both_outputs, kvctl, schema_of

__all__ = ["kvctl"]

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class Settings(pydantic.BaseModel):
    pool_size: int = pydantic.Field(default=4, ge=1)
    fee_percent: float = 1.0

    @pydantic.field_validator("pool_size")
    @classmethod
    def no_sevens(cls, size: int) -> int:
        """Refuse what no schema can tell."""
        if size == 7:
            raise ValueError("seven is refused")
        return size


@pytest.mark.parametrize("key", ["c", "c.yaml", "c.toml"])
async def test_config_publish_does_not_store_a_document_that_violates_the_schema(
    kv: Client, kvctl: Kvctl, key: str
) -> None:
    documents = {"c": '{"pool_size": %s}', "c.yaml": "pool_size: %s", "c.toml": "pool_size = %s"}
    async with HotConfig(kv, key, model=Settings, default=Settings()) as config:
        await schema_of(kv, key)
        for command in (["publish"], ["stage", "--percent=50"]):
            told = await kvctl("config", *command, key, stdin=documents[key] % 0, code=1)
            assert "not stored" in told
            assert "pool_size: should be at least 1" in told
        assert await kv.get(key) is None
        assert config.refused == 0
        told = await kvctl("config", "publish", key, "--unchecked", stdin=documents[key] % 0, code=1)
        assert "these instances still use the previous version" in told
        assert config.refused == 1


async def test_config_publish_reports_instances_that_reject_the_version(kv: Client, kvctl: Kvctl) -> None:
    store = ConfigStore(kv, "c")
    async with (
        HotConfig(kv, "c", model=Settings, default=Settings(), instance="web-1") as one,
        HotConfig(kv, "c", model=Settings, default=Settings(), instance="web-2") as two,
    ):
        await schema_of(kv, "c")
        told = await kvctl("config", "publish", "c", "--wait", "60s", stdin='{"pool_size": 7}', code=1)
        assert "web-1: pool_size: Value error, seven is refused" in told
        assert {refusal.instance for refusal in await store.refusals()} <= {"web-1", "web-2"}
        newest = json.loads(await kvctl("config", "history", "c", "-w", "json"))[0]
        assert newest["refused"]
        assert "REFUSED" in await kvctl("config", "history", "c")
        await kvctl("config", "publish", "c", "--wait", "1ms", stdin='{"pool_size": 8}')
        for config in (one, two):
            await config.wait_for(lambda settings: settings.pool_size == 8, timeout=SECONDS)
        assert await store.refusals() == []
        assert not await kv.range("c@refused/", prefix=True)


async def test_config_stage_promote_and_rollback_report_rejections(kv: Client, kvctl: Kvctl) -> None:
    store = ConfigStore(kv, "c")
    refused = await store.publish('{"pool_size": 7}')
    await store.publish('{"pool_size": 1}')
    async with HotConfig(kv, "c", model=Settings, instance="web-1", labels={"zone": "a"}) as config:
        await schema_of(kv, "c")
        options = ["--wait=60s", "--label=zone=a"]
        assert "web-1: pool_size" in await kvctl("config", "stage", "c", *options, stdin='{"pool_size": 7}', code=1)
        assert "web-1: pool_size" in await kvctl("config", "promote", "c", "--wait=60s", code=1)
        assert "web-1: pool_size" in await kvctl("config", "rollback", "c", str(refused), "--wait=60s", code=1)
        assert config.current.pool_size == 1


async def test_config_store_stops_listing_rejections_once_a_newer_version_is_stored(
    kv: Client, connect: Connect
) -> None:
    store = ConfigStore(kv, "c")
    async with HotConfig(await connect(), "c", model=Settings, default=Settings()) as config:
        bad = await store.publish('{"pool_size": 0}')
        await config.wait_refused(timeout=SECONDS)
        assert [refusal.version for refusal in await store.wait_refusals(bad, seconds=SECONDS)] == [bad]
        # A plain put, as another tool would make, does not delete the rejection reports.
        await kv.put("c", '{"pool_size": 3}')
        assert await store.refusals() == []


async def test_config_publish_stores_an_unknown_field_with_a_warning(
    kv: Client, endpoint: str, namespace: str, kvctl: Kvctl
) -> None:
    async with HotConfig(kv, "c", model=Settings, default=Settings()):
        await schema_of(kv, "c")
    options = ["--endpoints", endpoint, "--namespace", namespace, "--wait=1ms"]
    _, told = await both_outputs("config", "publish", "c", *options, stdin='{"fee_percnt": 2}')
    assert "unknown field 'fee_percnt'" in told
    assert "did you mean 'fee_percent'?" in told
    assert await kv.get("c") is not None


async def test_stored_config_schema_contains_no_secret_value(kv: Client) -> None:
    class Secretive(pydantic.BaseModel):
        token: str = pydantic.Field(default="s3cret", json_schema_extra={"writeOnly": True})
        logins: dict[str, str] = {"root": "s3cret"}

    async with HotConfig(kv, "c", model=Secretive, default=Secretive()):
        await schema_of(kv, "c")
    stored = await kv.get("c@schema")
    assert stored is not None
    assert "token" in stored.text
    assert "s3cret" not in stored.text


@pytest.mark.parametrize(
    ("key", "document"),
    [
        ("c", '{"a": {"size": 1, "size": 2}, "b": {"size": 1}}'),
        ("c.yaml", "a: &a\n- size: 1\n  size: 2\nb: *a\n"),
    ],
)
async def test_config_publish_warns_about_a_duplicate_field(
    kv: Client, endpoint: str, namespace: str, key: str, document: str
) -> None:
    options = ["--endpoints", endpoint, "--namespace", namespace]
    _, told = await both_outputs("config", "publish", key, *options, stdin=document)
    assert told == "warning: duplicate field 'size'; the last value is used\n"


async def test_config_history_of_a_missing_key_suggests_the_namespace_flag(
    kv: Client, endpoint: str, namespace: str
) -> None:
    await ConfigStore(kv, "c").publish("{}")
    _, told = await both_outputs("config", "history", "c", "--endpoints", endpoint)
    assert "no configuration at c: if the application uses a namespace, pass it with --namespace" in told
    listed, told = await both_outputs("config", "history", "c", "--endpoints", endpoint, "--namespace", namespace)
    assert "publish" in listed
    assert not told


class Shop(pydantic.BaseModel):
    release: str = ""
    ports: list[int] = []
    token: pydantic.SecretStr | None = None
    beta: Flag = Flag(allow=["qa"])


async def test_config_set_writes_typed_fields_and_config_get_hides_secrets(
    kv: Client, endpoint: str, namespace: str, kvctl: Kvctl
) -> None:
    options = ["--endpoints", endpoint, "--namespace", namespace, "--wait=0s"]
    assert "no configuration" in await kvctl("config", "get", "c.yaml", code=1)
    await kv.put("c.yaml", "token: s3cret  # rotate\nports: [1, 2]\n")
    async with HotConfig(kv, "c.yaml", model=Shop) as config:
        await schema_of(kv, "c.yaml")
        _, err = await both_outputs("config", "set", "c.yaml", "release=1.10", "ports.1=3", "beta.percent=5", *options)
        assert (err, "# rotate" in (await kv.get("c.yaml")).text) == ("", True)
        now = await config.wait_for(lambda shop: shop.release == "1.10", timeout=SECONDS)
    assert now == Shop(release="1.10", ports=[1, 3], token=pydantic.SecretStr("s3cret"), beta=Flag(False, 5, ["qa"]))
    assert "at most 100" in await kvctl("config", "set", "c.yaml", "beta.percent=101", code=1)
    assert "did you mean 'release'" in await kvctl("config", "set", "c.yaml", "relaese=2", code=1)
    assert await kvctl("config", "get", "c.yaml", "ports") == "[1, 3]\n"
    assert "does not set" in await kvctl("config", "get", "c.yaml", "ports.2", code=1)
    assert await kvctl("config", "get", "c.yaml", "token", "--show-secrets") == "s3cret\n"
    for command in (["get"], ["get", "-w", "json"], ["history", "-w", "json"]):
        shown = await kvctl("config", *command, "c.yaml")
        assert ("<secret>" in shown, "s3cret" in shown) == (True, False)


class Address(pydantic.BaseModel):
    host: str = "db"
    port: int = 5432


class Pool(pydantic.BaseModel):
    size: int = 4
    db: Address = Address()


@pytest.mark.parametrize(
    ("fields", "warns"),
    [
        (["size=8"], True),
        (["size=8", "db.port=1"], True),
        (["size=8", "db.port=1", "db.host=h"], False),
    ],
)
async def test_kvctl_config_set_on_a_new_key_warns_only_if_some_fields_are_left_unset(
    kv: Client, endpoint: str, namespace: str, fields: list[str], warns: bool
) -> None:
    # This plain JSON schema lacks the description of presets that the library adds.
    await kv.put("c@schema", Pool.model_json_schema())
    options = ["--endpoints", endpoint, "--namespace", namespace, "--wait=0s"]
    _, err = await both_outputs("config", "set", "c", *fields, *options)
    assert ("c was not stored before" in err) is warns


async def test_config_publish_lists_changes_and_stage_warns_if_it_reaches_no_instance(
    kv: Client, endpoint: str, namespace: str
) -> None:
    options = ["--endpoints", endpoint, "--namespace", namespace, "--wait=1ms"]
    await kv.put("c", '{"release": "1", "ports": [1], "token": "s3cret"}')
    async with HotConfig(kv, "c", model=Shop):
        await schema_of(kv, "c")
    out, err = await both_outputs("config", "publish", "c", *options, stdin='{"release": "2", "token": "other"}')
    assert re.fullmatch(r"c: published, version \d+\n", out)
    assert err.splitlines() == [
        'changed release: "1" -> "2"',
        'changed token: "<secret>" -> "<secret, changed>"',
        "reset ports to its default: was [1]",
    ]
    _, err = await both_outputs("config", "stage", "c", "--percent=10", "--unchecked", *options, stdin="{}")
    assert "warning: no running instance" in err


async def test_config_unset_restores_the_default(kv: Client, kvctl: Kvctl) -> None:
    await kv.put("c", '{"size": 8, "db": {"host": "h", "port": 1}}')
    async with HotConfig(kv, "c", model=Pool) as config:
        await schema_of(kv, "c")
        assert "did you mean 'port'" in await kvctl("config", "unset", "c", "db.prot", code=1)
        await kvctl("config", "unset", "c", "db.port", "--wait=0s")
        now = await config.wait_for(lambda pool: pool.db.port != 1, timeout=SECONDS)
    assert now == Pool(size=8, db=Address(host="h"))


async def test_config_dry_run_prints_the_redacted_difference_and_writes_nothing(kv: Client, kvctl: Kvctl) -> None:
    store = ConfigStore(kv, "c")
    async with HotConfig(kv, "c", model=Shop, default=Shop()):
        await schema_of(kv, "c")
    assert 'set token: "<secret>"' in await kvctl("config", "set", "c", "token=s3cret-1", "--dry-run")
    other = '{"token": "s3cret-1"}'
    old = await store.publish(other)
    await store.publish({"token": "s3cret-2"})
    await store.stage(other, percent=10)
    before = list(await kv.range("c", prefix=True))
    for line in ("set token=s3cret-1", "unset token", "publish", "stage --percent=5", f"rollback {old}", "promote"):
        command, *words = line.split()
        out = await kvctl("config", command, "c", *words, "--dry-run", stdin=other)
        assert re.fullmatch(
            r"(changed|reset) token.*<secret.*\n(in the canary version, .*\n)?c: dry run, nothing was stored\n", out
        )
        assert "s3cret" not in out
    assert "at most 100" in await kvctl("config", "set", "c", "beta.percent=101", "--dry-run", code=1)
    assert list(await kv.range("c", prefix=True)) == before


@pytest.mark.parametrize("key", ["c", "c.yaml", "c.toml"])
@pytest.mark.parametrize(
    "document", ["# production\r\nexport HOST=db\r\nPORT=1\r\n", "; production\n[db]\nhost = db\n", "db.host=db\n"]
)
async def test_config_publish_rejects_an_unsupported_format(kvctl: Kvctl, key: str, document: str) -> None:
    error = await kvctl("config", "publish", key, stdin=document, code=1)
    assert "at line" in error or "write NAME: value instead of NAME=value" in error


async def test_config_publish_names_several_yaml_documents(kvctl: Kvctl) -> None:
    error = await kvctl("config", "publish", "c.yaml", stdin="a: 1\n---\nb: 2\n", code=1)
    assert "several YAML documents, the second at line 2" in error
