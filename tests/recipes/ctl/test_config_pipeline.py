"""The ``kvctl config`` options for settings that come from version control."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from recipes import Client, ConfigStore
from tests.recipes.config.test_callbacks import resize
from tests.recipes.config.test_status import Declare, Settings, Strict, _short_delays, declare, shows
from tests.recipes.ctl.test_admin import Kvctl, kvctl

__all__ = ["_short_delays", "declare", "kvctl"]

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    ("document", "is_equal"),
    [("b: no\na: 1  # one", True), ("a: true\nb: no", False), ("a: 1\nb: 'no'", False), ("a: 1", False)],
)
async def test_if_changed_and_diff_compare_fields_and_values(
    kv: Client, kvctl: Kvctl, tmp_path: Path, document: str, is_equal: bool
) -> None:
    store = ConfigStore(kv, "c.yaml")
    version = await store.publish("{a: 1, b: no}")
    file = tmp_path / "settings.yaml"
    file.write_text(document)
    assert bool(await kvctl("config", "diff", "c.yaml", str(file), code=0 if is_equal else 6)) is not is_equal
    out = await kvctl("config", "publish", "c.yaml", str(file), "--if-changed")
    assert (out == f"c.yaml: unchanged, version {version}\n") is is_equal
    assert len(await store.history()) == (1 if is_equal else 2)


async def test_diff_with_a_file_tells_drift_from_errors_and_hides_secrets(kv: Client, kvctl: Kvctl) -> None:
    assert "does not exist" in await kvctl("config", "diff", "c", "-", stdin="{}", code=6)
    await ConfigStore(kv, "c", secrets=[("token",)]).publish({"token": "s3cret-1"})
    assert "s3cret" not in await kvctl("config", "diff", "c", "-", stdin='{"token": "s3cret-2"}', code=6)
    assert "cannot be read" in await kvctl("config", "diff", "c", "-", stdin="{", code=1)
    assert "No such file" in await kvctl("config", "diff", "c", "missing.json", code=1)


async def test_status_wait_succeeds_only_when_every_listed_process_has_applied_the_version(
    kv: Client, kvctl: Kvctl, declare: Declare
) -> None:
    store = ConfigStore(kv, "c")
    first = await store.publish({"size": 5})
    assert "no process is listed" in await kvctl("config", "status", "c", "--wait=1ms", code=75)
    front, settings = declare("front", Settings())
    settings.on_change("size")(resize)
    async with front, declare("billing", Strict())[0]:
        await shows(kv, ("billing", first, "current"), ("front", first, "current"))
        failing = await store.publish({"size": 13})
        await shows(kv, ("billing", first, "rejected"), ("front", failing, "failed"))
        error = await kvctl("config", "status", "c", "--wait=1ms", code=1)
        assert "2 of 2 processes have not applied" in error
        assert f"PID {os.getpid()}: failed (the callback resize raised ConnectionError)" in error
        version = await store.publish({"size": 6})
        rows = json.loads(await kvctl("config", "status", "c", "--wait=60s", "-w", "json"))
        assert [row["version"] for row in rows] == [version, version]


async def test_status_wait_does_not_count_a_canary_that_a_publish_has_bypassed(
    kv: Client, kvctl: Kvctl, declare: Declare
) -> None:
    store = ConfigStore(kv, "c")
    async with declare("shop", Settings(), labels={"zone": "a"})[0]:
        staged = await store.stage({"size": 5}, labels={"zone": "a"})
        await kvctl("config", "status", "c", "--wait=60s")
        await store.publish({"size": 6})
        await shows(kv, ("shop", staged, "canary"))
        assert ": canary" in await kvctl("config", "status", "c", "--wait=1ms", code=75)
