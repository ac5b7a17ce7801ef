"""The record that workers share: what happens if a sibling or an operator acts between a read and its write."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import pytest_asyncio

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from recipes import Client, ClientError, RegistrationState
from recipes.client.txn import Put
from recipes.discovery import registration, shared_registration
from recipes.discovery.keys import requested_status_key, workers_prefix
from recipes.discovery.process_identity import own_identity
from recipes.discovery.shared_registration import SharedRegistration
from recipes.errors import UnavailableError
from recipes.testing import expire_session
from tests.recipes.discovery.interception import (
    has_seen,
    round_trips,
    simulate_fork,
    warning_levels,
    watches,
    watching,
    withheld_events,
)
from tests.recipes.leases import in_use, revoke_unannounced
from tests.support.clock import Clock
from tests.support.interceptor import Requests
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

KEY = "services/web/a:1"
REQUEST_KEY = requested_status_key("web", "a:1")
WORKERS = workers_prefix("web", "a:1")
TTL = 600


def create(client: Client, address: str = "a:1", **options: Any) -> SharedRegistration:
    defaults = {"ttl": TTL, "check": None, "metadata": None, "tags": (), "weight": 1.0, "version": ""}
    return SharedRegistration.of("web", client, address, **(defaults | options))


class Server:
    """One real worker. The test plays its siblings and the operator."""

    def __init__(self, kv: Client, client: Client, requests: Requests) -> None:
        self.kv = kv
        self.client = client
        self.requests = requests
        self.worker = create(client)
        self.lease = 0

    async def start(self) -> None:
        await self.worker.open()
        await self.worker.registered(timeout=SECONDS_MAX)
        await watching(self.client)
        assert self.worker.session is not None
        self.lease = self.worker.session.lease_id

    async def add_sibling(self, identity: str = "alive") -> int:
        lease = await self.kv.grant_lease(TTL)
        await self.kv.put(f"{WORKERS}{lease:x}", identity, lease=lease)
        return lease

    async def write(self, lease: int, **fields: Any) -> int:
        return (await self.kv.txn(then=[Put(KEY, {"address": "a:1", **fields}, lease=lease)])).revision

    async def settle(self, revision: int) -> None:
        """Wait until the worker has seen a revision, and has nothing left to do."""
        await eventually(
            lambda: (
                has_seen(self.client, revision)
                and self.worker.state is RegistrationState.REGISTERED
                and not self.requests.in_flight
            )
        )

    async def record(self) -> tuple[str, str | None, int]:
        """Return the record's status, requested status and lease."""
        item: Any = await self.kv.get(KEY)
        return item.json().get("status", "up"), item.json().get("wish"), item.lease_id

    async def request(self) -> str | None:
        item = await self.kv.get(REQUEST_KEY)
        return None if item is None else item.text

    async def leave(self, after_read: Callable[[], Awaitable[object]] | None = None, **options: bool) -> bool:
        self.requests.sent.clear()
        if after_read is not None:
            self.requests.after("Txn", after_read)
        async with asyncio.timeout(SECONDS_MAX):
            return await self.worker.leave(**options)


@pytest_asyncio.fixture
async def server(
    kv: Client, client: Client, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Server]:
    monkeypatch.setattr(shared_registration, "has_exited", lambda identity: identity == "killed")
    server = Server(kv, client, requests)
    yield server
    await server.worker.close()
    for lease in in_use(await kv.leases()):
        await revoke_unannounced(kv, lease)


async def test_id_is_the_address_without_its_scheme_also_after_a_fork(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = create(client, "https://a:1/api", metadata={"zone": "a"})
    simulate_fork(client, monkeypatch, SharedRegistration)
    assert (worker.instance.id, worker.instance.metadata) == ("a:1-api", {"zone": "a"})
    worker.discard()
    assert worker.state is RegistrationState.CLOSED
    with pytest.raises(ValueError, match="ttl=1"):
        create(client, ttl=1)


@pytest.mark.parametrize(
    ("options", "interval", "timeout"),
    [({}, TTL / 3, TTL / 3), ({"check_interval": 7}, 7, 7), ({"check_timeout": 5}, TTL / 3, 5)],
)
async def test_check_interval_defaults_to_a_third_of_the_ttl_and_the_timeout_to_the_interval(
    client: Client, monkeypatch: pytest.MonkeyPatch, options: dict[str, float], interval: float, timeout: float
) -> None:
    seconds = []
    monkeypatch.setattr(shared_registration, "check_of", lambda check, address, limit, _: seconds.append(limit) or bool)
    monkeypatch.setattr(registration, "HealthCheck", lambda client, check, period, *rest: seconds.append(period))
    create(client, check="tcp", **options).discard()
    assert seconds == [timeout, interval]


async def test_open_does_not_wait_for_the_cluster(server: Server) -> None:
    server.requests.fail("LeaseGrant", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    await server.start()
    assert await server.record() == ("up", None, server.lease)


async def test_worker_key_identifies_the_process_and_ends_with_the_record(server: Server) -> None:
    await server.start()
    (item,) = await server.kv.range(WORKERS, prefix=True)
    assert (item.key, item.text, item.lease_id) == (f"{WORKERS}{server.lease:x}", own_identity(), server.lease)
    server.requests.sent.clear()
    await server.worker.close()
    assert server.requests.sent == ["LeaseRevoke"]
    assert not await server.kv.range("services", prefix=True)


async def test_change_rewrites_a_record_that_has_the_values_of_a_sibling(server: Server) -> None:
    await server.start()
    await server.settle(await server.write(await server.add_sibling(), weight=2))
    server.worker.change({"tags": ("gpu",)})
    await server.settle(0)
    item: Any = await server.kv.get(KEY)
    assert (item.json()["weight"], item.json()["tags"]) == (1, ["gpu"])


@pytest.mark.parametrize(("stored", "expected"), [("down", "down"), ("up", None), ("nonsense", None)])
async def test_new_worker_applies_a_stored_request_and_deletes_a_void_one(
    server: Server, stored: str, expected: str | None
) -> None:
    await server.kv.put(REQUEST_KEY, stored)
    await server.start()
    assert await server.record() == (expected or "up", expected, server.lease)
    assert await server.request() == expected


async def test_request_in_the_record_overrides_the_stored_one(server: Server) -> None:
    await server.kv.put(REQUEST_KEY, "down")
    await server.write(await server.add_sibling(), wish="draining")
    await server.start()
    assert await server.request() == "draining"


@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize("place", ["record", "key"])
async def test_request_just_before_a_write_is_not_overwritten(server: Server, place: str, has_record: bool) -> None:
    sibling = await server.add_sibling()
    if has_record:
        await server.write(sibling)
        # Let the first txn through. It conflicts with the sibling's write, and reads the record.
        server.requests.allow("Txn")
    if place == "record":
        server.requests.before("Txn", lambda: server.write(sibling, wish="draining"))
    else:
        server.requests.before("Txn", lambda: server.kv.put(REQUEST_KEY, "draining"))
    await server.start()
    assert await server.record() == ("draining", "draining", server.lease)
    assert await server.request() == "draining"


async def test_sibling_that_writes_the_same_value_causes_no_conflict(server: Server) -> None:
    sibling = await server.add_sibling()
    await server.write(sibling)
    await server.start()
    item: Any = await server.kv.get(KEY)
    server.requests.sent.clear()
    server.requests.before("Txn", lambda: server.kv.put(KEY, item.value, lease=sibling))
    await server.worker.update(weight=2, timeout=SECONDS_MAX)
    assert server.requests.sent == ["Txn"]


@pytest.mark.parametrize(("request_", "conflicts"), [(None, 0), ("draining", 1)])
async def test_registration_update_and_new_lease_take_one_txn_each(
    server: Server, request_: str | None, conflicts: int
) -> None:
    if request_:
        await server.kv.put(REQUEST_KEY, request_)
    await server.start()
    with withheld_events(server.client):
        await server.worker.update(weight=2, timeout=SECONDS_MAX)
        assert server.worker.session is not None
        await expire_session(server.worker.session)
        await server.worker.registered(timeout=SECONDS_MAX)
    assert server.worker.registrations == 3
    assert server.requests.sent.count("Txn") == 3 + conflicts
    assert await server.request() == request_


@pytest.mark.parametrize(("wish", "expected"), [("up", None), ("down", "draining"), (None, "draining")])
async def test_stored_request_is_deleted_only_if_an_older_worker_has_dropped_its_undo(
    server: Server, wish: str | None, expected: str | None
) -> None:
    await server.kv.put(REQUEST_KEY, "draining")
    await server.start()
    older = await server.add_sibling()
    with withheld_events(server.client) as deliveries:
        await server.settle(await server.write(older, wish=wish))
        await server.settle(await server.write(older))
    for deliver in deliveries:
        deliver()
    await server.settle(0)
    assert await server.record() == (expected or "up", expected, server.lease)
    assert await server.request() == expected

    await server.kv.put(REQUEST_KEY, "down")
    await server.settle(await server.write(server.lease))
    assert await server.record() == ("down", "down", server.lease)


@pytest.mark.parametrize(
    ("value", "warnings"),
    [
        ({"address": "a:1", "weight": 2, "tags": ["gpu"], "metadata": {"zone": "a"}}, 0),
        ({"address": "a:1", "version": "2"}, 1),
        ("{", 1),
    ],
    ids=["sibling", "other version", "invalid"],
)
async def test_foreign_record_is_kept_and_warned_about_unless_a_sibling_wrote_it(
    server: Server, caplog: pytest.LogCaptureFixture, value: Any, warnings: int
) -> None:
    await server.start()
    written = await server.kv.txn(then=[Put(KEY, value, lease=await server.add_sibling())])
    await server.settle(written.revision)
    assert server.worker.registrations == 1
    assert warning_levels(caplog) == ["WARNING"] * warnings


async def test_record_is_taken_over_before_it_expires_if_its_holder_is_killed(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked: list[str] = []
    exited: set[str] = set()
    monkeypatch.setattr(shared_registration, "HOLDER_CHECKS_PER_TTL", TTL * 200)
    monkeypatch.setattr(shared_registration, "has_exited", lambda name: checked.append(name) or name in exited)
    await server.start()
    created = (await server.kv.get(KEY)).create_revision
    server.requests.sent.clear()
    server.requests.fail("Range", UnavailableError("no leader"))
    holder = await server.add_sibling("holder")
    await server.write(holder)
    await eventually(lambda: len(checked) > 3)
    assert server.requests.sent == ["Range", "Range"]
    exited.add("holder")

    async def is_taken_over() -> bool:
        return await server.record() == ("up", None, server.lease)

    await eventually(is_taken_over)
    await revoke_unannounced(server.kv, holder)
    assert (await server.kv.get(KEY)).create_revision == created


def standbys() -> list[asyncio.Task[None]]:
    """Return the tasks that wait for the exit of a record's holder."""
    return [task for task in asyncio.all_tasks() if task.get_name() == "recipes-standby" and not task.cancelling()]


async def test_holder_is_checked_four_times_per_ttl(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    checked_at = []
    clock = Clock()
    clock.control(monkeypatch, shared_registration)
    monkeypatch.setattr(shared_registration, "has_exited", lambda _: checked_at.append(clock.elapsed))
    await server.start()
    await server.write(await server.add_sibling())
    for _ in range(8):
        await eventually(lambda: clock.pending)
        # The extra time keeps a rounding error from putting a check into the next step.
        clock.advance(TTL / 8 + 0.01)
    await eventually(lambda: clock.pending)
    assert [round(seconds / TTL, 2) for seconds in checked_at] == [0.25, 0.5, 0.75, 1]


async def test_record_of_a_process_that_is_not_a_sibling_is_not_taken_over(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock()
    clock.control(monkeypatch, shared_registration)
    await server.start()
    stranger = await server.kv.grant_lease(TTL)
    await server.write(stranger)
    await eventually(lambda: clock.pending)
    server.requests.sent.clear()
    clock.advance(TTL)
    await eventually(lambda: not standbys())
    await server.settle(0)
    assert server.requests.sent == ["Range"]
    assert await server.record() == ("up", None, stranger)


async def test_worker_waits_only_for_the_latest_holder_and_only_until_it_closes(server: Server) -> None:
    await server.start()
    for _ in range(2):
        await server.settle(await server.write(await server.add_sibling()))
        assert len(standbys()) == 1
    await server.worker.close()
    assert standbys() == []


@pytest.mark.parametrize("lease", ["own", "none"])
async def test_worker_stops_waiting_once_no_other_lease_holds_the_record(server: Server, lease: str) -> None:
    await server.start()
    await server.settle(await server.write(await server.add_sibling()))
    with withheld_events(server.client) as deliveries:
        await server.settle(await server.write(server.lease if lease == "own" else 0))
    for deliver in deliveries:
        deliver()
    assert standbys() == []


async def test_forked_child_neither_frees_nor_cancels_the_tasks_of_its_parent(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await server.start()
    await server.settle(await server.write(await server.add_sibling()))
    (standby,) = standbys()
    state = dict(vars(server.worker))
    try:
        kept = simulate_fork(server.client, monkeypatch, SharedRegistration)
        assert standby in kept
        assert server.worker.session is None
        await server.worker.close()
        assert standbys() == [standby]
    finally:
        # The test goes on as the parent, which closes its registration.
        vars(server.worker).update(state)


class Readiness:
    """A worker whose health check is its readiness endpoint, which fails until ``is_ready`` is set."""

    def __init__(self, client: Client, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_ready = False
        monkeypatch.setattr(shared_registration, "check_of", lambda *_: self._check)
        self.worker = create(client, address, check="/readyz", check_interval=0.01, check_timeout=SECONDS_MAX)

    async def _check(self) -> bool:
        return self.is_ready

    @property
    def outcome(self) -> tuple[bool, bool]:
        return self.worker.is_accepted, self.worker.is_refused


@pytest_asyncio.fixture
async def readiness(client: Client, endpoint: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Readiness]:
    readiness = Readiness(client, endpoint, monkeypatch)
    yield readiness
    await readiness.worker.close()


async def test_unready_worker_is_accepted_after_one_dry_run_that_stores_nothing(
    readiness: Readiness, kv: Client, requests: Requests
) -> None:
    assert readiness.outcome == (False, False)
    await readiness.worker.open()
    await eventually(lambda: readiness.outcome == (True, False))
    await run_ready_tasks()
    assert requests.sent.count("Txn") == 1
    assert not await kv.range("", prefix=True)


async def test_rejection_after_a_dry_run_ends_the_acceptance_until_a_write_succeeds(
    readiness: Readiness, requests: Requests
) -> None:
    await readiness.worker.open()
    await eventually(lambda: readiness.worker.is_accepted)
    is_permitted = asyncio.Event()
    requests.fail("Txn", ClientError(Code.PERMISSION_DENIED, "permission denied"))
    requests.before("Txn", is_permitted.wait)
    readiness.is_ready = True
    await eventually(lambda: requests.sent.count("Txn") == 3)
    assert (readiness.outcome, requests.backoffs) == ((False, True), [1])
    is_permitted.set()
    await readiness.worker.registered(timeout=SECONDS_MAX)
    assert readiness.outcome == (True, False)


async def test_worker_that_never_registered_leaves_without_a_request(server: Server) -> None:
    assert await server.leave() is False
    assert server.requests.sent == []


@pytest.mark.parametrize(("own", "stored"), [("up", "draining"), ("down", "down")])
async def test_last_worker_drains_the_record_and_stops_maintaining_it(server: Server, own: str, stored: str) -> None:
    await server.start()
    await server.worker.update(status=own, timeout=SECONDS_MAX)
    assert await server.leave() is False
    server.worker.change({"weight": 2})
    await round_trips(server.kv)
    assert await server.record() == (stored, None, server.lease)
    assert not await server.kv.range(WORKERS, prefix=True)
    assert not watches(server.client)


async def test_replaced_worker_leaves_the_record_up_for_thirty_seconds(server: Server) -> None:
    await server.start()
    assert await server.leave(is_replaced=True) is True
    await server.worker.close()
    status, _, lease = await server.record()
    assert status == "up"
    assert (await server.kv.rpc.lease.time_to_live(rpc_pb2.LeaseTimeToLiveRequest(ID=lease))).grantedTTL == 30


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_leaving_worker_hands_the_record_to_a_live_sibling(server: Server, is_replaced: bool) -> None:
    await server.add_sibling("killed")
    sibling = await server.add_sibling()
    await server.start()
    assert await server.leave(is_replaced=is_replaced) is True
    assert await server.record() == ("up", None, sibling)


@pytest.mark.parametrize("owner", [0, 1, None])
async def test_leaving_worker_writes_no_record_that_its_siblings_own_or_will_restore(
    server: Server, owner: int | None
) -> None:
    siblings = [await server.add_sibling() for _ in range(2)]
    await server.start()
    with withheld_events(server.client):
        await (server.kv.delete(KEY) if owner is None else server.write(siblings[owner]))
        assert await server.leave() is True
    assert server.requests.sent == ["Txn"]


async def test_last_worker_drains_although_its_keys_are_gone_and_a_killed_sibling_wrote_last(server: Server) -> None:
    await server.start()
    with withheld_events(server.client):
        await server.kv.delete("services", prefix=True)
        await server.add_sibling("killed")
        assert await server.leave() is False
    assert await server.record() == ("draining", None, server.lease)


async def test_sibling_that_arrives_during_the_leave_gets_the_record_undrained(server: Server) -> None:
    await server.start()
    assert await server.leave(server.add_sibling) is True
    (sibling,) = await server.kv.range(WORKERS, prefix=True)
    assert await server.record() == ("up", None, sibling.lease_id)


async def test_record_is_drained_if_the_last_sibling_leaves_during_the_handover(server: Server) -> None:
    await server.add_sibling()
    await server.start()
    assert await server.leave(lambda: server.kv.delete(WORKERS, prefix=True)) is False
    assert await server.record() == ("draining", None, server.lease)


async def test_handover_does_not_take_the_record_from_a_sibling_that_has_just_written_it(server: Server) -> None:
    await server.add_sibling()
    await server.start()
    item: Any = await server.kv.get(KEY)
    newcomers = []

    async def arrive() -> None:
        newcomers.append(await server.add_sibling())
        await server.kv.put(KEY, item.value, lease=newcomers[0])

    assert await server.leave(arrive) is True
    assert await server.record() == ("up", None, newcomers[0])


@pytest.mark.parametrize(
    ("has_sibling", "wish", "expected"),
    [(True, "down", ("up", "down")), (False, "down", ("down", "down")), (False, "up", ("draining", None))],
)
async def test_request_during_the_leave_is_not_overwritten(
    server: Server, has_sibling: bool, wish: str, expected: tuple[str, str | None]
) -> None:
    await server.start()
    owner = await server.add_sibling() if has_sibling else server.lease
    assert await server.leave(lambda: server.write(server.lease, wish=wish)) is has_sibling
    assert await server.record() == (*expected, owner)


@pytest.mark.parametrize("is_transient", [False, True])
@pytest.mark.parametrize("failing", ["read", "write"])
async def test_leave_is_retried_only_after_a_transient_error(server: Server, failing: str, is_transient: bool) -> None:
    sibling = await server.add_sibling()
    await server.start()
    if failing == "write":
        server.requests.allow("Txn")
    denied = ClientError(Code.PERMISSION_DENIED, "permission denied")
    server.requests.fail("Txn", UnavailableError("no leader") if is_transient else denied)
    assert await server.leave() is is_transient
    assert await server.record() == ("up", None, sibling if is_transient else server.lease)
    assert server.requests.backoffs == ([1] if is_transient else [])
