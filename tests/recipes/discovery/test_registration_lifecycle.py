"""What a registration validates, and what it leaves behind when it fails to open, drains or closes."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, ForkedError, Instance, Registration, RegistrationState, Registry, Status
from recipes._runtime.event_loops import forking
from recipes.discovery import health_check
from recipes.formats import Native
from tests.recipes.discovery.interception import problems, round_trips, simulate_fork, tasks_in, warning_levels, watches
from tests.recipes.leases import in_use, revoke_unannounced
from tests.support.clock import NEVER
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

KEY = "services/web/1"


def register(client: Client, address: str = "a:1", **options: Any) -> Registration:
    return Registry(client).register("web", address, instance_id="1", ttl=600, **options)


async def status_in(kv: Client) -> Any:
    item: Any = await kv.get(KEY)
    return None if item is None else item.json()["status"]


async def passes() -> bool:
    return True


async def fails() -> bool:
    return False


async def test_registration_takes_one_lease_and_one_write_and_leaves_nothing_running(
    client: Client, requests: Requests
) -> None:
    async with register(client, check=passes) as registration:
        assert registration.state is RegistrationState.REGISTERED
    assert requests.sent == ["LeaseGrant", "Txn", "LeaseRevoke"]
    assert registration.session is None
    assert not watches(client)
    assert not tasks_in("recipes.discovery")


async def test_registration_waits_for_its_record_by_default(client: Client) -> None:
    async with Registration(client, Instance("web", "1", "a:1"), 600, Native(), None, 1) as registration:
        assert registration.state is RegistrationState.REGISTERED


@pytest.mark.parametrize("failing", ["LeaseGrant", "Txn"])
async def test_failed_open_leaves_no_lease(kv: Client, client: Client, requests: Requests, failing: str) -> None:
    registration = register(client)
    # A denied write is repeated without its read, for a role that may only write. So that one has to fail too.
    for _ in range(2):
        requests.fail(failing, ClientError(Code.PERMISSION_DENIED, "permission denied"))
    with pytest.raises(ClientError, match="permission denied"):
        await registration.open()
    assert registration.state is RegistrationState.CLOSED
    assert not in_use(await kv.leases())


async def test_registration_can_be_opened_only_once(client: Client) -> None:
    registration = register(client)
    with pytest.raises(RuntimeError, match="not open"):
        await registration.registered(timeout=SECONDS_MAX)
    async with registration:
        with pytest.raises(RuntimeError, match="only be opened once"):
            await registration.open()
    with pytest.raises(RuntimeError, match="only be opened once"):
        await registration.open()


async def test_update_changes_only_the_given_field(client: Client) -> None:
    changes: dict[str, Any] = {
        "address": "b:1",
        "metadata": {},
        "weight": 3,
        "tags": (),
        "version": "",
        "status": Status.DOWN,
    }
    async with register(client, metadata={"zone": "a"}, weight=2, tags=["gpu"], version="1") as registration:
        for name, value in changes.items():
            expected = replace(registration.instance, **{name: value})
            await registration.update(**{name: value}, timeout=SECONDS_MAX)
            assert registration.instance == expected


async def test_update_that_the_format_cannot_represent_changes_nothing(client: Client) -> None:
    async with Registry(client, format="skydns").register("web.local", "a:1") as registration:
        with pytest.raises(ValueError, match="host:port"):
            await registration.update(address="a:port", timeout=SECONDS_MAX)
        assert registration.instance.address == "a:1"


async def test_update_rejects_the_ipv6_wildcard_and_keeps_the_address(client: Client) -> None:
    async with register(client, "[::1]:1") as registration:
        with pytest.raises(ValueError, match="wildcard address"):
            await registration.update(address="[::]:1")
        assert registration.instance.address == "[::1]:1"


@pytest.mark.parametrize("check", [None, passes])
async def test_lease_is_renewed_on_the_application_loop_only_with_a_health_check(client: Client, check: Any) -> None:
    async with register(client, check=check):
        (hub,) = client._core.keepalive_hubs()
        assert (hub is client._core.keepalives(own_thread=False)) == (check is not None)


async def test_unhealthy_instance_sends_nothing_and_its_problem_ends_at_the_close(
    client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)
    async with register(client, check=fails, drain=NEVER):
        await eventually(lambda: problems(client))
    assert requests.sent == []
    assert problems(client) == []


async def test_instance_that_becomes_unhealthy_only_revokes_its_lease(client: Client, requests: Requests) -> None:
    is_healthy = True

    async def check() -> bool:
        return is_healthy

    async with register(client, check=check, check_interval=0.005, check_timeout=SECONDS_MAX) as registration:
        is_healthy = False
        await eventually(lambda: registration.session is None and not requests.in_flight)
        await round_trips(client)
        assert [name for name in requests.sent if name != "Range"] == ["LeaseGrant", "Txn", "LeaseRevoke"]
        assert not watches(client)


async def test_close_revokes_the_lease_only_after_its_cancelled_write_has_ended(
    kv: Client, client: Client, requests: Requests
) -> None:
    async def end_slowly() -> None:
        try:
            await asyncio.Future()
        finally:
            await round_trips(kv)
            requests.sent.append("ended")

    requests.before("Txn", end_slowly)
    async with register(client, wait=False):
        await eventually(lambda: "Txn" in requests.sent)
    assert requests.sent == ["LeaseGrant", "Txn", "ended", "LeaseRevoke"]


async def test_warning_about_an_unopened_registration_points_to_the_application(client: Client) -> None:
    registration = register(client)
    with pytest.warns(RuntimeWarning) as caught:
        del registration
    assert caught[0].filename == __file__


async def test_close_fails_a_caller_that_waits_for_the_record(client: Client) -> None:
    async with register(client, check=fails) as registration:
        waiting = asyncio.create_task(registration.registered())
        with_timeout = asyncio.create_task(registration.registered(timeout=NEVER))
        await asyncio.sleep(0)
    await round_trips(client)
    assert with_timeout.cancel(), "it must end with its TimeoutError, as in earlier releases"
    assert waiting.done()
    with pytest.raises(RuntimeError, match="was closed before"):
        await waiting


async def test_second_close_does_not_cut_the_drain_short(kv: Client, client: Client, requests: Requests) -> None:
    registration = await register(client, drain=NEVER)
    closing = asyncio.create_task(registration.close())
    await eventually(lambda: registration.registrations == 2)
    async with asyncio.timeout(SECONDS_MAX):
        await registration.close()
    await round_trips(kv)
    assert await status_in(kv) == "draining"
    assert requests.sent == ["LeaseGrant", "Txn", "Txn"]
    closing.cancel()
    await asyncio.wait({closing})


async def test_drain_ends_on_time_although_its_write_hangs(kv: Client, client: Client, requests: Requests) -> None:
    async with register(client, drain=0.01):
        requests.hang("Txn")
    assert await status_in(kv) is None


async def test_drain_ends_early_if_the_registration_has_stopped(kv: Client, client: Client, requests: Requests) -> None:
    async with asyncio.timeout(SECONDS_MAX), register(client, drain=NEVER):
        requests.fail("Txn", RuntimeError("the client is closed"))
    assert await status_in(kv) is None


async def test_closing_the_client_first_stops_the_registration_with_a_warning(
    kv: Client, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    async with register(client) as registration:
        await client.close()
        with pytest.raises(RuntimeError, match="not open"):
            await registration.update(weight=2, timeout=SECONDS_MAX)
        assert set(warning_levels(caplog)) == {"WARNING"}
    for lease in await kv.leases():
        await revoke_unannounced(kv, lease)


async def test_forked_child_gets_a_new_id_only_if_the_id_was_random(
    kv: Client, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = register(client)
    unnamed = Registry(client).register("web", "b:1")
    inherited_id = unnamed.instance.id
    simulate_fork(client, monkeypatch, Registration)
    async with named, unnamed, Registry(kv).discover("web") as view:
        assert {instance.id for instance in view.instances} == {"1", unnamed.instance.id}
        assert unnamed.instance.id != inherited_id
        assert len(unnamed.instance.id) == len(inherited_id) == 16


async def test_forked_child_cannot_use_or_close_an_open_registration(
    kv: Client, client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Registry(client).register("web", "a:1", ttl=600) as registration:
        instance = registration.instance
        in_parent = vars(registration).copy()
        with monkeypatch.context() as patch:
            patch.setattr(forking, "_forks", forking._forks + 1)
            session = registration.session
            assert session in simulate_fork(client, patch, Registration)
            assert registration.state is RegistrationState.CLOSED
            assert registration.session is None
            for use in (registration.open(), registration.registered(), registration.update(weight=2)):
                with pytest.raises(ForkedError):
                    await use
            assert registration.instance == instance
            await registration.close()
            assert requests.sent == ["LeaseGrant", "Txn"]
        vars(registration).update(in_parent)
