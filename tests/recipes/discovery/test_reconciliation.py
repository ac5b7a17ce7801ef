"""How a registration keeps its record correct through failed requests, late events and other writers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from kvserver.errors import Code
from recipes import (
    Client,
    ClientError,
    OutcomeUnknownError,
    Registration,
    RegistrationState,
    Registry,
    Session,
    SessionState,
    Status,
)
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Put
from recipes.errors import LeaseNotFoundError, UnavailableError
from recipes.testing import compact, expire_session
from tests.recipes.discovery.interception import (
    has_seen,
    paused_watches,
    round_trips,
    warning_levels,
    watches,
    watching,
    withheld_events,
)
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

KEY = "services/web/1"
GRPC_KEY = "web/1"
TTL = 600


class Scene:
    """A registration's client, and another process that changes the record."""

    def __init__(self, kv: Client, client: Client, requests: Requests) -> None:
        self.kv = kv
        self.client = client
        self.requests = requests

    def register(self, format: Any = "native") -> Registration:
        return Registry(self.client, format=format).register("web", "a:1", instance_id="1", ttl=TTL)

    async def settle(self, registration: Registration, revision: int) -> None:
        """Wait until the registration has seen a revision, and has nothing left to do."""
        await eventually(
            lambda: (
                has_seen(self.client, revision)
                and registration.state is RegistrationState.REGISTERED
                and not self.requests.in_flight
            )
        )

    async def put(self, value: Any, lease: Session | None, key: str = KEY) -> int:
        return (await self.kv.txn(then=[Put(key, value, lease=lease.lease_id if lease else None)])).revision

    async def delete(self, key: str = KEY) -> int:
        return (await self.kv.txn(then=[Delete(key)])).revision

    async def record(self, key: str = KEY) -> Any:
        item = await self.kv.get(key)
        assert item is not None, "the instance is not listed"
        return item


@pytest.fixture
def scene(kv: Client, client: Client, requests: Requests) -> Scene:
    return Scene(kv, client, requests)


@pytest_asyncio.fixture
async def registration(scene: Scene) -> AsyncIterator[Registration]:
    async with scene.register() as opened:
        await watching(scene.client)
        scene.requests.sent.clear()
        yield opened


@pytest.mark.parametrize(
    "error",
    [
        UnavailableError("no leader"),
        OutcomeUnknownError(Code.UNAVAILABLE, "the response was lost"),
        ClientError(Code.PERMISSION_DENIED, "permission denied"),
        LeaseNotFoundError(),
        OSError("too many open files"),
    ],
    ids=["unavailable", "unknown", "denied", "lease", "os"],
)
async def test_failed_put_of_a_deleted_record_is_retried(
    scene: Scene, registration: Registration, error: Exception
) -> None:
    # A denied write is repeated without its read, for a role that may only write. So that one has to fail too.
    failures = 2 if getattr(error, "code", None) == Code.PERMISSION_DENIED else 1
    for _ in range(failures):
        scene.requests.fail("Txn", error)
    await scene.settle(registration, await scene.delete())
    assert (await scene.record()).json()["address"] == "a:1"
    assert scene.requests.sent == ["Txn"] * (failures + 1)
    assert scene.requests.backoffs == [1]


async def test_backoff_grows_with_each_failure_and_restarts_after_a_success(
    scene: Scene, registration: Registration, caplog: pytest.LogCaptureFixture
) -> None:
    for weight in (2, 3):
        scene.requests.fail("Txn", UnavailableError("no leader"))
        scene.requests.fail("Txn", UnavailableError("no leader"))
        await registration.update(weight=weight, timeout=SECONDS_MAX)
    assert scene.requests.backoffs == [1, 2, 1, 2]
    assert warning_levels(caplog) == ["WARNING", "WARNING"]


async def test_record_deleted_between_its_put_and_its_watch_is_restored(scene: Scene) -> None:
    deletions = []

    async def delete() -> None:
        deletions.append(await scene.delete())

    scene.requests.after("Txn", delete)
    async with scene.register() as registration:
        await scene.settle(registration, deletions[0])
        assert (await scene.record()).create_revision > deletions[0]


@pytest.mark.parametrize("format", ["native", "grpc-naming"])
async def test_deletion_that_overtakes_the_response_of_a_put_is_repaired(scene: Scene, format: str) -> None:
    key = KEY if format == "native" else GRPC_KEY

    async def delete() -> None:
        revision = await scene.delete(key)
        await eventually(lambda: has_seen(scene.client, revision))

    async with scene.register(format) as registration:
        await registration.update(status="draining", timeout=SECONDS_MAX)
        scene.requests.after("Txn", delete)
        await registration.update(status="up", timeout=SECONDS_MAX)
        await scene.settle(registration, 0)
        assert await scene.kv.get(key) is not None


async def test_update_during_a_put_is_stored_afterwards(scene: Scene, registration: Registration) -> None:
    later = []

    async def update() -> None:
        later.append(asyncio.create_task(registration.update(version="2", timeout=SECONDS_MAX)))
        await asyncio.sleep(0)

    scene.requests.after("Txn", update)
    await registration.update(version="1", timeout=SECONDS_MAX)
    await later[0]
    assert (await scene.record()).json()["version"] == "2"


async def test_update_that_times_out_is_pending_until_it_is_stored(scene: Scene, registration: Registration) -> None:
    released = asyncio.Event()
    scene.requests.before("Txn", released.wait)
    with pytest.raises(TimeoutError):
        await registration.update(version="2", timeout=0.01)
    await eventually(lambda: scene.requests.in_flight)
    assert repr(registration) == "Registration(web/1, pending)"
    released.set()
    await registration.registered(timeout=SECONDS_MAX)
    assert (await scene.record()).json()["version"] == "2"


async def test_each_update_takes_one_write_and_no_further_watch(scene: Scene, registration: Registration) -> None:
    for weight in (2, 3):
        await registration.update(weight=weight, timeout=SECONDS_MAX)
        await scene.settle(registration, (await scene.record()).mod_revision)
    assert scene.requests.sent == ["Txn", "Txn"]
    assert registration.registrations == 3
    assert len(watches(scene.client)) == 1


async def test_late_event_from_before_the_last_put_causes_no_write(scene: Scene, registration: Registration) -> None:
    with withheld_events(scene.client) as deliveries:
        await scene.settle(registration, await scene.delete())
        await registration.update(weight=2, timeout=SECONDS_MAX)
    deliveries[0]()
    assert registration.state is RegistrationState.REGISTERED


async def test_last_of_several_missed_events_decides(scene: Scene, registration: Registration) -> None:
    async with Session(scene.kv, ttl=TTL) as other:
        with paused_watches(scene.client):
            await scene.put({"address": "b:1"}, other)
            await scene.put({"address": "c:1"}, other)
            revision = await scene.delete()
        await scene.settle(registration, revision)
        assert (await scene.record()).json()["address"] == "a:1"


async def test_record_is_restored_and_watched_again_after_a_compaction(
    scene: Scene, registration: Registration
) -> None:
    with paused_watches(scene.client):
        await scene.delete()
        await scene.kv.put("unrelated", "")
        await compact(scene.kv)
    await eventually(lambda: scene.kv.get(KEY))
    await scene.settle(registration, 0)
    await scene.settle(registration, await scene.delete())
    assert await scene.kv.get(KEY) is not None


async def test_put_under_a_revoked_lease_gets_a_new_lease_before_the_next_renewal(
    scene: Scene, registration: Registration
) -> None:
    revoked = (await scene.record()).lease_id
    await scene.kv.revoke_lease(revoked)
    await eventually(lambda: scene.kv.get(KEY))
    await scene.settle(registration, 0)
    assert (await scene.record()).lease_id != revoked
    assert len(watches(scene.client)) == 1


@pytest.mark.parametrize("failing", ["LeaseGrant", "Txn"])
async def test_lost_session_is_replaced_without_a_watch_event_and_despite_a_failure(
    scene: Scene, registration: Registration, failing: str
) -> None:
    assert registration.session is not None
    with paused_watches(scene.client):
        scene.requests.fail(failing, ClientError(Code.PERMISSION_DENIED, "permission denied"))
        await expire_session(registration.session)
        await eventually(lambda: scene.kv.get(KEY))
        await scene.settle(registration, 0)
    assert (await scene.record()).lease_id == registration.session.lease_id


async def test_exposed_session_past_its_deadline_counts_as_lost_and_its_lease_is_revoked(
    scene: Scene, registration: Registration, monkeypatch: pytest.MonkeyPatch
) -> None:
    expired = registration.session.lease_id

    async def is_revoked() -> bool:
        return expired not in await scene.kv.leases()

    with monkeypatch.context() as patch:
        patch.setattr("recipes.client.session.now", lambda: now() + TTL)
        assert registration.state is RegistrationState.PENDING
    await registration.update(weight=2, timeout=SECONDS_MAX)
    await eventually(is_revoked)
    assert (await scene.record()).lease_id != expired


async def test_log_names_both_possible_causes_of_a_deleted_record(
    scene: Scene, registration: Registration, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "recipes.discovery.registration")
    # The expiry of a lease causes the same event as this deletion.
    await scene.delete()
    await eventually(lambda: "restoring it" in caplog.text)
    assert "its lease ended or another client deleted it" in caplog.text


async def test_suspended_session_causes_no_write(scene: Scene, registration: Registration) -> None:
    assert registration.session is not None
    registration.session._changed(SessionState.SUSPENDED)
    await round_trips(scene.kv)
    assert scene.requests.sent == []


@pytest.mark.parametrize("change", ["value", "invalid value", "lease"])
async def test_externally_modified_record_is_restored(scene: Scene, registration: Registration, change: str) -> None:
    original = await scene.record()
    value = {"value": {"address": "b:1"}, "invalid value": "{", "lease": original.value}[change]
    await scene.settle(registration, await scene.put(value, None if change == "lease" else registration.session))
    restored = await scene.record()
    assert (restored.value, restored.lease_id) == (original.value, original.lease_id)


@pytest.mark.parametrize("is_identical", [False, True])
async def test_record_of_another_process_is_left_alone_until_that_process_exits(
    scene: Scene, registration: Registration, caplog: pytest.LogCaptureFixture, is_identical: bool
) -> None:
    original = await scene.record()
    async with Session(scene.kv, ttl=TTL) as other:
        await scene.settle(registration, await scene.put(original.value if is_identical else "{}", other))
        assert scene.requests.sent == []
        assert warning_levels(caplog) == ([] if is_identical else ["WARNING"])
    await eventually(lambda: scene.kv.get(KEY))
    assert (await scene.record()).lease_id == original.lease_id


async def test_requested_status_outlasts_updates_and_edits_until_it_is_undone(
    scene: Scene, registration: Registration
) -> None:
    async def edit(**fields: str) -> None:
        await scene.settle(registration, await scene.put({"address": "a:1", **fields}, registration.session))

    async def stored() -> tuple[str, str | None]:
        record = (await scene.record()).json()
        return record["status"], record.get("wish")

    await edit(wish="draining")
    assert await stored() == ("draining", "draining")
    assert registration.instance.status is Status.DRAINING
    await edit()
    assert await stored() == ("draining", "draining")
    await registration.update(status="down", timeout=SECONDS_MAX)
    assert await stored() == ("down", "draining")
    await registration.update(status="up", timeout=SECONDS_MAX)
    assert await stored() == ("draining", "draining")
    await edit(wish="up")
    assert await stored() == ("up", None)


async def test_format_without_a_status_deletes_the_record_with_one_write(scene: Scene) -> None:
    async with scene.register("grpc-naming") as registration:
        await watching(scene.client)
        with withheld_events(scene.client) as deliveries:
            await registration.update(status="draining", timeout=SECONDS_MAX)
            await eventually(lambda: deliveries)
        deliveries[0]()
        await scene.settle(registration, 0)
        assert await scene.kv.get(GRPC_KEY) is None
        assert registration.registrations == 2


async def test_draining_does_not_delete_the_record_of_a_process_that_took_over_the_id(scene: Scene) -> None:
    async with scene.register("grpc-naming") as registration, Session(scene.kv, ttl=TTL) as other:
        await scene.settle(registration, await scene.put({"Addr": "b:1"}, other, GRPC_KEY))
        await registration.update(status="draining", timeout=SECONDS_MAX)
        assert (await scene.record(GRPC_KEY)).lease_id == other.lease_id
        await scene.settle(registration, await scene.delete(GRPC_KEY))
        assert registration.registrations == 2


async def test_unexpected_error_stops_the_registration_and_fails_its_waiters(
    scene: Scene, registration: Registration, caplog: pytest.LogCaptureFixture
) -> None:
    scene.requests.fail("Txn", ZeroDivisionError())
    with pytest.raises(RuntimeError, match="not open"):
        await registration.update(weight=2, timeout=SECONDS_MAX)
    assert scene.requests.sent == ["Txn"]
    assert warning_levels(caplog) == ["ERROR"]


async def test_registered_waits_for_the_put_that_restores_the_record(scene: Scene, registration: Registration) -> None:
    released = asyncio.Event()
    scene.requests.before("Txn", released.wait)
    await scene.delete()
    await eventually(lambda: scene.requests.in_flight)
    with pytest.raises(TimeoutError):
        await registration.registered(timeout=0.01)
    released.set()
    await registration.registered(timeout=SECONDS_MAX)
    assert await scene.kv.get(KEY) is not None
