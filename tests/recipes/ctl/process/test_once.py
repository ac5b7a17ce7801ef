"""``once run``: one success, and no second beginning unless asked for."""

from __future__ import annotations

import pytest

from recipes import Client, Once
from tests.recipes.ctl.process.launching import STEP_SECONDS, end_of, kvctl, kvctl_here, line_of

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.usefixtures("kv")]

ONCE = ("once", "run", "migrate", "--ttl=200")
ECHO = ("--", "echo", "ran")
WAITS = ("--", "sh", "-c", "trap 'exit 0' TERM; echo $KVCTL_FENCING_TOKEN; while :; do sleep 0.1; done")


async def test_run_once_command_with_the_retry_flag_reruns_a_failed_job_but_not_a_successful_one(endpoint: str) -> None:
    assert (await kvctl_here(endpoint, *ONCE, "--", "/no/such/program"))[0] == 127
    assert await kvctl_here(endpoint, *ONCE, "--", "sh", "-c", "exit 3") == (3, "", "")
    assert "exit code 3" in (await kvctl_here(endpoint, "once"))[1]
    code, out, err = await kvctl_here(endpoint, *ONCE, *ECHO)
    assert (code, out, "--retry" in err) == (125, "", True)
    assert await kvctl_here(endpoint, *ONCE, "--retry", *ECHO) == (0, "ran\n", "")
    assert await kvctl_here(endpoint, *ONCE, "--retry", *ECHO) == (0, "", "'migrate' is already done\n")


@pytest.mark.parametrize(("how", "status"), [("terminate", 125), ("kill", -9), ("revoke", 125)])
async def test_run_once_command_does_not_mark_an_interrupted_job_as_done(
    endpoint: str, kv: Client, how: str, status: int
) -> None:
    async with kvctl(endpoint, *ONCE, *WAITS) as process:
        assert int(await line_of(process)) > 0
        if how != "revoke":
            getattr(process, how)()
        if how != "terminate":
            await kv.delete("once/migrate/lock/", prefix=True)
        assert (await end_of(process))[0] == status
    assert (await kvctl_here(endpoint, *ONCE, *ECHO))[:2] == (125, "")


async def test_run_once_command_can_time_out_or_be_interrupted_while_waiting_and_skips_a_done_job(
    endpoint: str, kv: Client
) -> None:
    async with Once(kv, "migrate", ttl=600):
        async with kv.watch("once/migrate/lock/", prefix=True) as events, kvctl(endpoint, *ONCE, *ECHO) as process:
            await events.next(timeout=STEP_SECONDS)
            process.terminate()
            assert (await end_of(process))[:2] == (143, "")
        assert (await kvctl_here(endpoint, *ONCE, "--timeout=3s", *ECHO))[:2] == (75, "")
    assert (await kvctl_here(endpoint, *ONCE, *ECHO))[:2] == (0, "")


@pytest.mark.parametrize("name", ["run", "r"])
async def test_kvctl_lists_run_once_and_cron_jobs_whose_name_equals_a_subcommand(
    endpoint: str, kv: Client, name: str
) -> None:
    await kv.put(f"shop/once/{name}/record", '{"state": "done", "owner": "ada", "attempt": "", "text": ""}')
    await kv.put(f"shop/fires/{name}/2026-01-01T00:00:00Z", "ada 1 ended 2")
    for command in ("once", "cron"):
        assert " ada " in (await kvctl_here(endpoint, command, "--namespace", "shop/", name))[1]


async def test_run_once_command_rejects_a_zero_timeout(endpoint: str) -> None:
    code, out, err = await kvctl_here(endpoint, *ONCE, "--timeout=0", *ECHO)
    assert (code, out, "more than 0" in err) == (128, "", True)


async def test_run_once_command_does_not_mark_a_job_done_if_its_background_processes_were_killed(endpoint: str) -> None:
    code, _, err = await kvctl_here(endpoint, *ONCE, "--", "sh", "-c", "sleep 200 >&- 2>&- &")
    assert code == 125
    assert "'sh' exited before its background processes" in err
    assert "was not marked as done: its background processes were stopped" in err
    assert "background processes stopped" in (await kvctl_here(endpoint, "once"))[1]
    assert await kvctl_here(endpoint, *ONCE, "--retry", "--", "sh", "-c", "echo ran & wait") == (0, "ran\n", "")
