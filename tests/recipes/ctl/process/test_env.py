"""``env``: settings as variables, and restarts in turn."""

from __future__ import annotations

from pathlib import Path

import pytest

from recipes import Cache, Client, ConfigStore
from tests.recipes.ctl.process.launching import (
    RUN,
    STEP_SECONDS,
    complaint,
    end_of,
    kvctl,
    kvctl_command,
    kvctl_here,
    line_of,
    registered,
)
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

ENV = ("env", "app", "--wait=0", "--settle=0")
SHOW = ("--", "sh", "-c", 'echo "$size"; test "$size" != fatal && exec cat')


async def is_unlocked(kv: Client) -> bool:
    return not len(await kv.range("app@restart/", prefix=True))


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("app", {"app/db/max-size": "3", "app/debug": "true", "app/at": "22:30", "apple": "no"}),
        ("app", {"app": '\ufeff{"db": {"max-size": 3}, "debug": true, "at": "22:30", "unset": null}'}),
        ("app.YAML", {"app.YAML": "db:\r\n  max-size: 3\r\ndebug: true\r\nat: 22:30\r\n".encode("utf-16")}),
    ],
)
async def test_kvctl_env_prints_the_same_variables_for_settings_in_separate_keys_or_one_document(
    endpoint: str, kv: Client, name: str, keys: dict
) -> None:
    for key, value in keys.items():
        await kv.put(key, value)
    printed = "export X_AT=22:30\nexport X_DB_MAX_SIZE=3\nexport X_DEBUG=true\n"
    assert await kvctl_here(endpoint, "env", name, "--upcase", "--name-prefix=X_") == (0, printed, "")


@pytest.mark.parametrize(
    ("key", "sign", "value"),
    [("app.yaml", ":", "2026-03-01T10:00:00Z"), ("app.toml", " =", "2026-03-01T10:00:00+00:00")],
)
async def test_kvctl_env_prints_timestamp_settings_in_rfc_3339_format(
    endpoint: str, kv: Client, key: str, sign: str, value: str
) -> None:
    await kv.put(key, f"at{sign} 2026-03-01T10:00:00Z\nall{sign} [2026-03-01T10:00:00Z]")
    assert await kvctl_here(endpoint, "env", key) == (0, f"export all='[\"{value}\"]'\nexport at={value}\n", "")


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({}, "no settings found at or under app"),
        ({"app": "{}"}, "no fields"),
        ({"app": "[1]"}, "should be an object"),
        ({"app": '{"a": "\\u0000"}'}, "NUL byte"),
        ({"app/a": "x" * 140_000}, "128 KiB"),
        ({"app/a-b": "1", "app/a/b": "2"}, "both map to a_b"),
    ],
)
async def test_kvctl_env_exits_without_starting_the_program_when_the_stored_settings_are_invalid(
    endpoint: str, kv: Client, keys: dict, said: str
) -> None:
    for key, value in keys.items():
        await kv.put(key, value)
    code, out, err = await kvctl_here(endpoint, *ENV, "--", "echo", "ran")
    assert (code, out, said in err) == (125, "", True), err


async def test_kvctl_env_restarts_program_instances_one_at_a_time_when_a_setting_changes(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    await kv.put("app/size", "1")
    words = (*ENV, f"--check=test -e {tmp_path}/well", *SHOW)
    async with kvctl(endpoint, *words) as one, kvctl(endpoint, *words) as other, Cache(kv, "app@restart") as queue:
        assert [await line_of(one), await line_of(other)] == ["1", "1"]
        await kv.put("app/size", "2")
        await queue.wait_for(lambda queue: len(queue) == 2, timeout=STEP_SECONDS)
        holder = min(queue.values(), key=lambda item: item.create_revision).text
        first, second = (one, other) if holder.endswith(f":{one.pid}") else (other, one)
        assert await line_of(first) == "2"
        second.stdin.write(b"not restarted\n")
        assert await line_of(second) == "not restarted"
        (tmp_path / "well").touch()
        assert await line_of(second) == "2"
        second.terminate()
        assert await end_of(second) == (143, "", "restarting sh for changed settings: size\n")


async def test_kvctl_env_keeps_the_last_valid_settings_when_new_ones_are_invalid_or_deleted(
    endpoint: str, kv: Client
) -> None:
    await kv.put("app", '{"size": 1}')
    async with kvctl(endpoint, *ENV, "--check=test $size != fatal", "--label=zone=a", *SHOW) as env:
        assert await line_of(env) == "1"
        await kv.put("app", "{")
        await complaint(env, "keeping version")
        await kv.delete("app")
        await complaint(env, "was deleted")
        await kv.put("app", '{"size": "fatal"}')
        assert [await line_of(env), await line_of(env)] == ["fatal", "1"]
        await ConfigStore(kv, "app").stage('{"size": 3}', labels={"zone": "a"})
        assert await line_of(env) == "3"
        await eventually(lambda: is_unlocked(kv))
        env.stdin.close()
        assert (await end_of(env))[0] == 0


async def test_kvctl_env_pauses_a_rolling_restart_until_the_failed_program_is_healthy_again(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    await kv.put("app/size", "1")
    (up := tmp_path / "up").touch()
    script = f"test -e {up} && echo $size && exec cat; exit 0"
    async with kvctl(endpoint, *ENV, f"--check=test -e {tmp_path}/well", "--", "sh", "-c", script) as env:
        assert await line_of(env) == "1"
        up.unlink()
        await kv.put("app/size", "2")
        await complaint(env, "(exit code 0); rolling back")
        await complaint(env, "the rollout is paused")
        (turn,) = await kv.range("app@restart/", prefix=True)
        up.touch()
        assert await line_of(env) == "1"
        await kv.put("app/size", "3")
        assert await line_of(env) == "3"
        assert await kv.get(turn.key) is not None
        (tmp_path / "well").touch()
        await eventually(lambda: is_unlocked(kv))


async def test_kvctl_env_holds_the_rolling_restart_lock_until_the_restarted_service_registers(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    await kv.put("app/size", "1")
    (tmp_path / "1").touch()
    check = (f"--check=test -e {tmp_path}/$size", "--check-interval=500ms", "--check-failures=1000")
    inner = kvctl_command(endpoint, *RUN, "--drain=0", *check)
    async with kvctl(endpoint, *ENV, "--", *inner, *SHOW) as env:
        assert await line_of(env) == "1"
        await kv.put("app/size", "2")
        assert await line_of(env) == "2"
        assert not await is_unlocked(kv)
        (tmp_path / "2").touch()
        await eventually(lambda: is_unlocked(kv))
        assert len(await kv.range("services/web/", prefix=True)) == 1


async def test_kvctl_env_on_sigterm_keeps_a_wrapped_service_running_while_it_drains(endpoint: str, kv: Client) -> None:
    await kv.put("app/size", "1")
    inner = kvctl_command(endpoint, *RUN, "--drain=1h")
    async with kvctl(endpoint, *ENV, "--", *inner, *SHOW) as env:
        assert await line_of(env) == "1"
        await registered(kv, "up")
        env.terminate()
        await registered(kv, "draining")
        env.stdin.write(b"still here\n")
        assert await line_of(env) == "still here"


async def test_kvctl_accepts_en_as_an_abbreviation_of_the_endpoint_command(endpoint: str) -> None:
    assert (await kvctl_here(endpoint, "en", "status"))[0] == 0
