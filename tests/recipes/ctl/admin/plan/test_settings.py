"""A plan names the stored settings that the running release reads, and that the new one would not."""

from __future__ import annotations

import json

import pytest
from pydantic import AliasChoices, BaseModel, Field, SecretStr, create_model, model_validator

from recipes import Client
from recipes.config.keys import readers_prefix
from recipes.errors import UnavailableError
from tests.recipes.ctl.admin.plan.deployment import TARGET, Site

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

KEYS = "the keys of the previous release's settings"
FIELDS = "the fields of configuration config/shop"


class Old(BaseModel):
    checkout: bool = True


class Renamed(BaseModel):
    sells: bool = True


class Aliased(BaseModel):
    sells: bool = Field(True, validation_alias=AliasChoices("sells", "checkout"))


class Migrated(Renamed):
    @model_validator(mode="before")
    @classmethod
    def accept_old_name(cls, data):
        return {"sells": data["checkout"]} if "checkout" in data else data


def reader(site, model, key="config/shop", *, name="shop", **options):
    svc = site.service(name)
    svc.settings = svc.config(key, model, default=model(), **options)
    return svc


async def assert_no_warning(site, svc):
    await site.plan(svc, "--strict", code=0)
    assert site.unchecked == {}


async def test_renamed_field_is_a_warning_until_its_old_name_is_accepted(site):
    await site.kv.put("config/shop", '{"checkout": false, "long_gone": 1}')
    async with site.running(reader(site, Old)):
        await assert_no_warning(site, reader(site, Old))
        assert await site.plan(reader(site, Renamed), code=0) == {}
        assert "ignore the stored checkout, which" in site.warnings["setting_ignored"]["effect"]
        await site.plan(reader(site, Renamed), "--strict", code=7)
        await assert_no_warning(site, reader(site, Aliased))
    remedied = reader(site, Aliased)
    async with site.running(remedied):
        assert remedied.settings.current.sells is False
        await site.plan(reader(site, Renamed), code=0)
        assert site.warnings.keys() == {"setting_ignored"}


async def test_validator_that_reads_the_old_name_is_asked_even_if_the_value_is_the_default(site):
    await site.kv.put("config/shop", '{"checkout": true}')
    async with site.running(reader(site, Old)):
        await assert_no_warning(site, reader(site, Migrated))
    async with site.running(reader(site, Migrated)):
        await assert_no_warning(site, reader(site, Migrated))
        await site.plan(reader(site, Renamed), "--strict", code=0)
        assert "checkout" in site.unchecked[FIELDS]


async def test_nested_secret_is_named_without_its_value(site):
    def model(field):
        group = create_model("Database", **{field: (SecretStr | None, None)})
        return create_model("Settings", db=(group, group()))

    await site.kv.put("config/shop/db/password", "hunter2")
    async with site.running(reader(site, model("password"), tree=True)):
        await site.plan(reader(site, model("passphrase"), tree=True), code=0)
        assert "db.password" in site.warnings["setting_ignored"]["effect"]
        assert "hunter2" not in json.dumps(site.warnings) + "".join((await site.kvctl("plan", TARGET))[1:])


async def test_field_of_a_shared_base_counts_only_for_the_service_that_reads_it(site):
    await site.kv.put("config/all", '{"checkout": false}')

    def other():
        return reader(site, Renamed, "config/post", name="post", base="config/all")

    async with site.running(reader(site, Old, base="config/all")):
        await assert_no_warning(site, other())
        async with site.running(other()):
            await assert_no_warning(site, other())
            await assert_no_warning(site, reader(site, Aliased, base="config/all"))
            await site.plan(reader(site, Renamed, base="config/all"), code=0)
            assert site.warnings["setting_ignored"]["subject"] == "configuration config/all"
            await site.plan(reader(site, Old), code=0)
            assert site.warnings["config_unread"]["subject"] == "configuration config/all"


@pytest.mark.parametrize("change", [{"key": "config/store"}, {"tree": True}], ids=["key", "layout"])
async def test_key_that_is_no_longer_read_is_a_warning_if_it_is_stored(site, change):
    async with site.running(reader(site, Old)):
        await assert_no_warning(site, reader(site, Old, **change))
        await site.kv.put("config/shop", '{"checkout": false}')
        await site.plan(reader(site, Old, **change), code=0)
        assert "checkout" in await site.follow(site.warnings["config_unread"])


async def test_key_that_only_another_process_reads_is_no_warning(site):
    for key in ("config/eu", "config/us", "config/all"):
        await site.kv.put(key, "{}")

    def region(name):
        return reader(site, Old, f"config/{name}", base="config/all")

    async with site.running(region("eu")), site.running(region("us")):
        await site.plan(region("eu"), "--strict", code=0)
        assert "config/us" in site.unchecked[KEYS]
        await site.plan(site.service(), "--strict", code=0)
        assert "config/all, config/eu, config/us" in site.unchecked[KEYS]


async def test_models_that_share_a_key_are_compared_together(site):
    await site.kv.put("config/all", '{"checkout": false, "mails": false}')
    mail = create_model("Mail", mails=(bool, True))

    def release(*models):
        svc = site.service()
        for index, model in enumerate(models):
            svc.config(f"config/shop-{index}", model, default=model(), base="config/all")
        return svc

    async with site.running(release(Old, mail)):
        await site.wait_for_count(readers_prefix("config/all"), 2)
        await assert_no_warning(site, release(Old, mail))
        await assert_no_warning(site, release(Aliased, mail))
        # Omitting the second model causes no warning, because another module may declare it.
        await site.plan(release(Old), "--strict", code=0)
        for models, field in [((Renamed, mail), "checkout"), ((Old, Renamed), "mails")]:
            await site.plan(release(*models), code=0)
            assert f"ignore the stored {field}, which" in site.warnings["setting_ignored"]["effect"]


async def test_service_in_an_inner_namespace_is_not_the_previous_release(site):
    async with Client(site.endpoint, namespace=site.kv.namespace + b"staging/", timeout=60) as kv:
        staging = Site(kv, site.endpoint, is_blocking=False)
        await kv.put("config/shop", "{}")
        async with staging.running(reader(staging, Old)):
            await assert_no_warning(site, reader(site, Old))

            [record] = await kv.range("config/shop@readers/processes/", prefix=True)
            fields = json.loads(record.value)
            # Older reader records have no `key` field.
            del fields["key"]
            await kv.put(record.key + "-old", json.dumps(fields))
            await site.plan(reader(site, Old), "--strict", code=0)
            assert "staging/config/shop" in site.unchecked[KEYS]


async def test_changes_are_not_checked_if_no_process_runs(site):
    await site.kv.put("config/shop", '{"checkout": false}')
    await site.deploy(reader(site, Old))
    await assert_no_warning(site, reader(site, Old))
    await site.plan(reader(site, Renamed), "--strict", code=0)
    assert "checkout" in site.unchecked[FIELDS]
    await site.plan(reader(site, Old, "config/store"), "--strict", code=0)
    assert "config/shop" in site.unchecked[KEYS]


async def test_fields_are_not_checked_if_the_running_release_stores_no_schema(site):
    await site.kv.put("config/shop", '{"checkout": false}')
    async with site.running(reader(site, Old, store_schema=False)):
        await assert_no_warning(site, reader(site, Old))
        await site.plan(reader(site, Renamed), "--strict", code=0)
        assert "checkout" in site.unchecked[FIELDS]


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (UnavailableError("no response"), "no response [UNAVAILABLE]"),
        (KeyError("hunter2"), "the check failed with KeyError"),
    ],
)
async def test_failure_of_a_check_that_only_warns_does_not_fail_the_plan(site, monkeypatch, error, reason):
    async def fail(_):
        raise error

    monkeypatch.setattr("recipes.ctl.admin.plan.settings.configuration_keys", fail)
    await site.plan(reader(site, Old), code=0)
    assert site.unchecked == {KEYS: reason}
