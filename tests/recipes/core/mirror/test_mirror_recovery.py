"""What a mirror reports through outages, rejected requests, replaced stores and forks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from kvserver.errors import Code
from kvserver.proto import kv_pb2
from recipes import Client, ClientError, Session
from recipes._core import rejected_watch
from recipes._core.mirror import prefix_mirror
from recipes._core.mirror.file_cache import Snapshot
from recipes._core.mirror.prefix_mirror import Change, Mirror
from recipes.client.read_verifier import COMPARED_KEYS_PER_SECOND
from recipes.client.transport.keepalive import KeepaliveHub
from recipes.client.transport.watch import WatchHub
from recipes.client.txn import Delete, Put
from recipes.errors import NO_SPACE_TEXT, CompactedError, StoreReplacedError, UnavailableError
from recipes.testing import EmbeddedNode, FaultProxy, compact, drop_connection
from tests.recipes.conftest import Connect
from tests.recipes.discovery.interception import (
    fail_watches,
    has_seen,
    paused_watches,
    problems,
    round_trips,
    simulate_fork,
    tasks_in,
    warning_levels,
    watches,
    watching,
    withheld_events,
)
from tests.support.clock import NEVER, Clock
from tests.support.interceptor import Requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

VIEW: dict[str, Any] = {"subject": "the price list", "reported_as": ("cache", "app")}
"""The options of a long-lived view, which reports its problems."""


def denied() -> ClientError:
    return ClientError(Code.PERMISSION_DENIED, "permission denied")


def cancelled() -> ClientError:
    return ClientError(Code.CANCELLED, "the server cancelled the watch")


def text_of(record: kv_pb2.KeyValue | None) -> str | None:
    return None if record is None else record.value.decode()


class Scene:
    """One mirror of ``app/``, what it has reported, and another process that writes there.

    Attributes:
        calls: For each call of ``on_change``, the name, old value, new value and revision of its changes.
        missed: The names of the changes that happened while the mirror was cut off.
    """

    def __init__(self, kv: Client, client: Client, requests: Requests) -> None:
        self.kv = kv
        self.client = client
        self.requests = requests
        self.timers = Clock()
        self.calls: list[list[tuple[str, str | None, str | None, int]]] = []
        self.missed = ""
        self.create()

    def create(self, key: bytes = b"app/", **options: Any) -> Mirror:
        self.mirror = Mirror(self.client, key, **({"on_change": self.record} | options))
        return self.mirror

    async def start(self, key: bytes = b"app/", **options: Any) -> Mirror:
        await self.create(key, **options).start()
        await watching(self.client)
        self.calls.clear()
        self.requests.sent.clear()
        self.missed = ""
        return self.mirror

    def record(self, changes: list[Change]) -> None:
        self.calls.append([(one.key.decode()[-1], text_of(one.old), text_of(one.new), one.revision) for one in changes])
        self.missed += "".join(one.key.decode()[-1] for one in changes if self.mirror.was_missed(one))

    def names(self) -> str:
        return "".join(sorted(key.decode()[-1] for key in self.mirror.state))

    async def write(self, **values: str | None) -> int:
        """Put keys, or delete those whose value is None, in one revision."""
        then = [Delete(f"app/{name}") if value is None else Put(f"app/{name}", value) for name, value in values.items()]
        return (await self.kv.txn(then=then)).revision

    async def reaches(self, revision: int) -> None:
        await eventually(lambda: self.mirror.published_revision >= revision)

    async def lose_event(self, name: str) -> None:
        """Put a key of which the mirror's watch reports nothing, as after a restore."""
        with withheld_events(self.client):
            revision = await self.write(**{name: "1"})
            await eventually(lambda: has_seen(self.client, revision))

    def cached(self, age_seconds: float = 0) -> Snapshot:
        key = self.client.namespace + b"app/a"
        return Snapshot({key: kv_pb2.KeyValue(key=key, value=b"cached", mod_revision=10**9)}, age_seconds)


@pytest_asyncio.fixture
async def scene(kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    for name in ("RECHECK_SECONDS_MAX", "RELIST_SECONDS_MAX", "CACHED_START_SECONDS"):
        monkeypatch.setattr(prefix_mirror, name, NEVER)
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", NEVER)
    client = await connect()
    scene = Scene(kv, client, Requests(client, monkeypatch))
    monkeypatch.setattr(prefix_mirror, "start_later", scene.timers.call_later)
    yield scene
    await scene.mirror.close()
    assert not tasks_in(prefix_mirror.__name__)
    assert not watches(client)
    assert problems(client) == []


# Tests of listing and watching a prefix.


async def test_first_report_has_the_initial_state_even_if_it_is_empty(scene: Scene) -> None:
    mirror = scene.mirror
    assert (mirror.revision, mirror.published_revision, mirror.stale_seconds, mirror.relists) == (0, 0, 0, 0)
    with pytest.raises(RuntimeError, match="is not open"):
        mirror.check_started()
    await mirror.start()
    mirror.check_started()
    assert scene.calls == [[]]
    assert mirror.published_revision == mirror.revision > 0


async def test_change_between_the_listing_and_the_watch_is_reported_once(scene: Scene) -> None:
    listed = await scene.write(a="1")
    scene.requests.after("Range", lambda: scene.write(a="2", b="1"))
    await scene.mirror.start()
    await scene.reaches(listed + 1)
    await scene.reaches(await scene.write(a=None))
    assert scene.calls == [
        [("a", None, "1", listed)],
        [("a", "1", "2", listed + 1), ("b", None, "1", listed + 1)],
        [("a", "2", None, listed + 2)],
    ]
    assert scene.names() == "b"


async def test_revision_is_published_only_after_its_changes_are_reported(scene: Scene) -> None:
    published = []
    mirror = await scene.start(on_change=lambda _: published.append(scene.mirror.published_revision))
    listed = mirror.revision
    with paused_watches(scene.client):
        for name in "abc":
            revision = await scene.write(**{name: "1"})
    await eventually(lambda: scene.names() == "abc")
    assert published[:2] == [0, listed]
    assert mirror.published_revision == revision


async def test_mirror_of_a_single_key_ignores_longer_keys(scene: Scene) -> None:
    await scene.write(a="1", ab="1")
    await scene.start(b"app/a", single=True)
    await scene.reaches(await scene.write(a="2", ac="1"))
    assert scene.names() == "a"


async def test_slow_start_of_the_watch_takes_one_request(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    monkeypatch.setattr(prefix_mirror, "now", lambda: 1000.0)
    await scene.mirror.start()
    monkeypatch.setattr(prefix_mirror, "now", lambda: 2000.0)
    await watching(scene.client)
    await round_trips(scene.kv)
    assert scene.requests.sent == ["Range"]


async def test_watch_asks_for_progress_so_that_an_idle_mirror_outlasts_compactions(scene: Scene) -> None:
    await scene.start()
    assert [watch.spec.progress for watch in watches(scene.client)] == [True]


async def test_compaction_is_followed_by_the_difference_in_one_report(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    await scene.write(a="1", b="1", c="1")
    mirror = await scene.start()
    with paused_watches(scene.client):
        await scene.write(a=None, b="2")
        await scene.write(d="1")
        revision = await compact(scene.kv)
    await scene.reaches(revision)
    assert scene.calls == [[("a", "1", None, revision), ("b", "1", "2", revision), ("d", None, "1", revision)]]
    assert (mirror.relists, mirror.stale_seconds) == (1, 0)
    await scene.reaches(await scene.write(e="1"))
    assert scene.missed == "abd"
    assert warning_levels(caplog) == []


async def test_resync_without_a_difference_reports_nothing(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    await scene.write(a="1")
    mirror = await scene.start()
    await mirror.resync()
    revision = await scene.write(a="2")
    await scene.reaches(revision)
    mirror.on_interrupted()
    await mirror.resync()
    assert scene.calls == [[("a", "1", "2", revision)]]
    assert mirror.stale_seconds == 0
    assert len(watches(scene.client)) == 1
    assert warning_levels(caplog) == []


@pytest.mark.parametrize("is_listing_newer", [False, True])
async def test_listing_that_an_event_has_overtaken_is_discarded(scene: Scene, is_listing_newer: bool) -> None:
    mirror = await scene.start()
    if is_listing_newer:
        await scene.kv.put("unrelated", "")

    async def overtake() -> None:
        await scene.reaches(await scene.write(a="1"))

    scene.requests.after("Range", overtake)
    await mirror.resync()
    assert scene.names() == "a"
    assert len(scene.calls) == 1


async def test_resync_finds_a_lost_event_at_the_revision_of_the_mirror(scene: Scene) -> None:
    mirror = await scene.start()
    await scene.lose_event("a")
    await scene.reaches(await scene.write(b="1"))
    await mirror.resync()
    assert scene.names() == "ab"


async def test_listing_that_ends_after_the_close_starts_no_watch(scene: Scene) -> None:
    mirror = await scene.start()
    scene.requests.after("Range", mirror.close)
    await mirror.resync()
    assert mirror.closed
    assert not watches(scene.client)


async def test_failed_listing_is_retried_with_backoff(scene: Scene) -> None:
    mirror = await scene.start()
    for _ in range(2):
        scene.requests.fail("Range", UnavailableError("no leader"))
    fail_watches(scene.client, CompactedError())
    await scene.reaches(await scene.write(a="1"))
    assert scene.requests.backoffs == [1, 2]
    assert mirror.stale_seconds == 0


async def test_overtaken_listing_after_a_compaction_is_retried_with_backoff(scene: Scene) -> None:
    mirror = await scene.start()

    async def overtake() -> None:
        await scene.write(a="1")
        await mirror.resync()

    scene.requests.after("Range", overtake)
    fail_watches(scene.client, CompactedError())
    await eventually(lambda: not tasks_in(prefix_mirror.__name__))
    assert scene.names() == "a"
    assert scene.requests.backoffs == [1]


async def test_reset_mirror_starts_from_nothing(scene: Scene) -> None:
    revision = await scene.write(a="1")
    mirror = await scene.start()
    mirror.on_interrupted()
    await mirror.close()
    assert scene.names() == "a"
    mirror.reset()
    assert (mirror.closed, mirror.state, mirror.published_revision, mirror.stale_seconds) == (False, {}, 0, 0)
    await mirror.start()
    assert scene.calls == [[("a", None, "1", revision)]]


# Tests of outages.


async def test_only_changes_during_an_outage_count_as_missed(scene: Scene) -> None:
    mirror = await scene.start()
    await scene.reaches(await scene.write(a="1"))
    with paused_watches(scene.client):
        await scene.write(b="1")
    await watching(scene.client)
    await eventually(lambda: scene.names() == "ab")
    with paused_watches(scene.client):
        mirror.on_interrupted()
        await scene.write(c="1")
    await watching(scene.client)
    await scene.reaches(await scene.write(d="1"))
    assert scene.missed == "c"


async def test_change_during_a_stall_of_the_renewals_counts_as_missed(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scene.start()
    async with Session(scene.client, ttl=600):
        monkeypatch.setattr(KeepaliveHub, "was_stalled", lambda _: True)
        await scene.reaches(await scene.write(a="1"))
    assert scene.missed == "a"


async def test_outage_before_the_watch_starts_ends_when_it_starts(scene: Scene) -> None:
    scene.requests.after("Range", lambda: scene.write(a="1"))
    await scene.mirror.start()
    scene.mirror.on_interrupted()
    await eventually(scene.names)
    assert (scene.missed, scene.mirror.stale_seconds) == ("a", 0)


async def test_staleness_counts_from_the_last_response_before_the_first_interruption(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror = await scene.start()
    scene.client._core.watches.silent_seconds = 2
    for seconds in (100, 103):
        monkeypatch.setattr(prefix_mirror, "now", lambda seconds=seconds: seconds)
        mirror.on_interrupted()
    assert mirror.stale_seconds == 5
    mirror.on_resumed()
    assert mirror.stale_seconds == 0


async def test_each_outage_becomes_a_problem_after_ten_seconds(scene: Scene) -> None:
    mirror = await scene.start(**VIEW)
    mirror.on_interrupted()
    scene.timers.advance(5)
    mirror.on_interrupted()
    for _ in range(2):
        mirror.on_resumed()
        assert problems(scene.client) == []
        mirror.on_interrupted()
        scene.timers.advance(9.5)
        assert problems(scene.client) == []
        scene.timers.advance(0.5)
        assert problems(scene.client) == ["view_stale"]


@pytest.mark.parametrize("option", VIEW)
async def test_outage_is_no_problem_without_both_a_subject_and_a_metric(scene: Scene, option: str) -> None:
    mirror = await scene.start(**{option: VIEW[option]})
    mirror.on_interrupted()
    assert scene.timers.pending == 0


@pytest.mark.parametrize("closed", ["mirror", "client"])
async def test_outage_is_no_problem_after_the_close(
    scene: Scene, caplog: pytest.LogCaptureFixture, closed: str
) -> None:
    mirror = await scene.start(**VIEW)
    fail_watches(scene.client, StoreReplacedError())
    await (mirror if closed == "mirror" else scene.client).close()
    scene.timers.advance(60)
    assert warning_levels(caplog) == []


async def test_lost_event_is_found_after_each_reconnect(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    await scene.start()
    for name in "ab":
        await scene.lose_event(name)
        drop_connection(scene.client)
        await eventually(lambda name=name: name in scene.names())
        await watching(scene.client)


async def test_lost_event_is_found_if_the_watch_starts_on_another_connection_than_the_listing(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    await scene.write(a="1")
    await scene.mirror.start()
    scene.mirror.state.clear()
    drop_connection(scene.client)
    await eventually(scene.names)


async def test_mirror_keeps_watching_if_its_check_after_a_reconnect_fails(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    mirror = await scene.start()
    await scene.lose_event("a")

    async def overtake() -> None:
        await scene.reaches(await scene.write(b="1"))

    scene.requests.after("Range", overtake)
    scene.requests.fail("Range", UnavailableError("no leader"))
    mirror.on_resumed()
    await asyncio.gather(*tasks_in(prefix_mirror.__name__))
    await eventually(lambda: scene.names() == "ab")
    await scene.reaches(await scene.write(c="1"))


@pytest.mark.parametrize(
    ("errors", "sent"),
    [
        ([], ["Txn"]),
        ([UnavailableError("no leader")] * 2, ["Txn", "Txn", "Txn"]),
        ([CompactedError()] * 2, ["Txn", "Txn", "Range"]),
        ([denied()], ["Txn", "Range"]),
        ([ClientError(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT)], ["Txn", "Range"]),
    ],
    ids=["confirmed", "unavailable", "compacted", "denied", "full"],
)
async def test_mirror_relists_only_if_its_verification_is_rejected(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, errors: list[ClientError], sent: list[str]
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    mirror = await scene.start()
    for error in errors:
        scene.requests.fail("Txn", error)
    scene.requests.before("Txn", lambda: scene.write(a="written meanwhile"))
    mirror.on_resumed()
    await eventually(lambda: not tasks_in(prefix_mirror.__name__))
    assert scene.requests.sent == sent


async def test_reconnect_during_a_verification_is_verified_too(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    mirror = await scene.start()

    async def reconnect() -> None:
        await scene.lose_event("a")
        mirror.on_resumed()

    scene.requests.after("Txn", reconnect)
    mirror.on_resumed()
    await eventually(scene.names)


async def test_large_mirror_keeps_its_watch_if_its_newest_record_is_older_than_a_compaction(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with Session(scene.kv, ttl=600) as session:
        await scene.kv.txn(then=[Put(f"app/{number}", "1", lease=session) for number in range(40)])
        await scene.kv.put("unrelated", "")
        await compact(scene.kv)
        mirror = await scene.start()
        mirror.on_resumed()
        await eventually(lambda: not tasks_in(prefix_mirror.__name__))
        assert scene.requests.sent == ["Txn", "Txn"]


async def test_reconnects_share_one_delayed_check_that_can_be_cancelled(scene: Scene) -> None:
    mirror = await scene.start()
    for _ in range(2):
        mirror.on_resumed()
        mirror.on_resumed()
        await round_trips(scene.kv)
        assert len(tasks_in(prefix_mirror.__name__)) == 1
        mirror.cancel_recheck()
        await round_trips(scene.kv)
        assert not tasks_in(prefix_mirror.__name__)
    assert scene.requests.sent == []


@pytest.mark.parametrize("is_behind", [False, True])
async def test_store_that_is_replaced_before_the_watch_starts_is_noticed(
    monkeypatch: pytest.MonkeyPatch, is_behind: bool
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", NEVER)
    monkeypatch.setattr(prefix_mirror, "RELIST_SECONDS_MAX", 0)
    with EmbeddedNode() as old, EmbeddedNode() as new:
        for node, names in ((old, "ab"), (new, "a" if is_behind else "ac")):
            async with node.client() as kv:
                for name in names:
                    await kv.put(f"app/{name}", "1")
        async with FaultProxy(old.endpoint) as proxy, Client(proxy.endpoint, timeout=30) as client:
            mirror = Mirror(client, b"app/", on_change=lambda _: None)
            await mirror.start()
            proxy.redirect(new.endpoint)
            await eventually(lambda: list(mirror.state) == [f"app/{name}".encode() for name in names])
            await mirror.close()


# Tests of requests that the server rejects.


@pytest.mark.parametrize("rejected", ["watch", "listing"])
async def test_permanent_error_stops_a_mirror_without_a_subject(scene: Scene, rejected: str) -> None:
    errors: list[ClientError] = []
    mirror = await scene.start(on_failed=errors.append)
    error = cancelled()
    scene.requests.fail("Range", error)
    fail_watches(scene.client, error if rejected == "watch" else CompactedError())
    await eventually(lambda: not tasks_in(prefix_mirror.__name__))
    scene.timers.advance(60)
    assert errors == [error]
    assert problems(scene.client) == []
    assert not watches(scene.client)
    await eventually(lambda: mirror.stale_seconds)


async def test_denied_mirror_without_a_subject_stops_with_an_error(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    await scene.start()
    fail_watches(scene.client, denied())
    assert warning_levels(caplog) == ["ERROR"]
    assert not tasks_in(prefix_mirror.__name__)


async def test_closing_the_client_stops_the_mirror_quietly(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    await scene.start(**VIEW)
    await scene.client.close()
    assert warning_levels(caplog) == []


async def test_closed_mirror_ignores_a_failure_of_its_watch(scene: Scene) -> None:
    errors: list[ClientError] = []
    mirror = await scene.start(on_failed=errors.append)
    await mirror.close()
    mirror.on_failed(cancelled())
    assert errors == []


async def test_denied_view_has_one_problem_and_does_not_retry_immediately(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    await scene.start(**VIEW)
    fail_watches(scene.client, denied())
    scene.timers.advance(60)
    await round_trips(scene.kv)
    assert problems(scene.client) == ["watch_denied"]
    assert warning_levels(caplog) == ["WARNING"]
    assert scene.requests.sent == []


async def test_denied_view_resumes_when_the_permission_returns(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rejected_watch, "RETRY_SECONDS", 0)
    started = []
    await scene.start(on_watching=lambda: started.append(problems(scene.client)), **VIEW)
    scene.requests.fail("Range", denied())
    fail_watches(scene.client, denied())
    await scene.reaches(await scene.write(a="1"))
    await watching(scene.client)
    assert started == [[], []]


@pytest.mark.parametrize(
    ("error", "share"), [(CompactedError(), 0), (StoreReplacedError(), 0.25), (denied(), 0.75)], ids=repr
)
async def test_errors_that_hit_a_whole_fleet_are_followed_by_a_random_delay(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, error: ClientError, share: float
) -> None:
    mirror = await scene.start(**VIEW)
    delays: list[float] = []
    for module in (prefix_mirror, rejected_watch):
        monkeypatch.setattr(module, "random", SimpleNamespace(random=lambda: 0.25))
    monkeypatch.setattr(mirror, "relist", delays.append)
    fail_watches(scene.client, error)
    assert delays == [share * NEVER]


@pytest.mark.parametrize(("error", "factors"), [(denied(), [1, 1, 1, 1]), (cancelled(), [1, 2, 4, 4])], ids=repr)
async def test_backoff_grows_unless_a_permission_is_missing(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, error: ClientError, factors: list[int]
) -> None:
    mirror = await scene.start(**VIEW)
    delays: list[float] = []
    monkeypatch.setattr(rejected_watch, "random", SimpleNamespace(random=lambda: 0.5))
    monkeypatch.setattr(mirror, "relist", delays.append)
    for _ in factors:
        mirror.on_failed(error)
    assert delays == [factor * NEVER for factor in factors]


async def test_rejected_view_stops_retrying_when_its_client_is_closed(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scene.start(**VIEW)
    scene.timers.control(monkeypatch, prefix_mirror)
    fail_watches(scene.client, cancelled())
    (retrying,) = tasks_in(prefix_mirror.__name__)
    await scene.client.close()
    scene.timers.advance(2 * NEVER)
    await retrying
    assert scene.requests.sent == []


async def test_rejected_verification_is_repeated(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    mirror = await scene.start(**VIEW)
    await scene.lose_event("a")
    scene.requests.fail("Range", denied())
    mirror.on_resumed()
    await eventually(scene.names)


# Tests of a store that was rolled back to an earlier state.


@asynccontextmanager
async def rolled_back(scene: Scene, keys: int) -> AsyncIterator[Mirror]:
    """Yield a mirror that has reconnected. Its newest leased record is right, and an older one is wrong."""
    async with Session(scene.kv, ttl=600) as session:
        await scene.kv.txn(then=[Put(f"app/{number}", "1", lease=session) for number in range(keys - 1)])
        await scene.kv.put("app/z", "1", lease=session)
        mirror = await scene.start(**VIEW)
        mirror.state[scene.client.namespace + b"app/0"].value = b"undone"
        mirror.on_resumed()
        await eventually(lambda: not tasks_in(prefix_mirror.__name__))
        yield mirror


def is_wrong(mirror: Mirror) -> bool:
    return any(record.value == b"undone" for record in mirror.state.values())


async def test_mirror_of_32_keys_is_compared_whole_after_a_reconnect(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with rolled_back(scene, 32) as mirror:
        assert not is_wrong(mirror)
        assert scene.timers.pending == 0


@pytest.mark.parametrize("meanwhile", ["nothing", "reconnect", "outage", "silence"])
async def test_larger_mirror_is_compared_whole_after_its_quick_check(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with rolled_back(scene, 33) as mirror:
        assert is_wrong(mirror)
        assert scene.requests.sent == ["Txn"]
        if meanwhile == "reconnect":
            mirror.on_resumed()
            await eventually(lambda: not tasks_in(prefix_mirror.__name__))
            assert scene.timers.pending == 1
        elif meanwhile != "nothing":
            mirror.on_interrupted()
        scene.timers.advance(33 / COMPARED_KEYS_PER_SECOND)
        if meanwhile in ("outage", "silence"):
            assert not tasks_in(prefix_mirror.__name__)
            (mirror.on_resumed if meanwhile == "outage" else mirror.on_silence_ended)()
        await eventually(lambda: not is_wrong(mirror))


async def test_full_comparison_of_a_correct_mirror_takes_one_request_and_keeps_its_watch(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0)
    async with rolled_back(scene, 33) as mirror:
        mirror.state[scene.client.namespace + b"app/0"].value = b"1"
        before = watches(scene.client)
        scene.timers.advance(60)
        await eventually(lambda: not tasks_in(prefix_mirror.__name__))
        assert (scene.requests.sent, scene.timers.pending) == (["Txn", "Txn"], 0)
        assert watches(scene.client) == before


# Tests of starting from a cache file.


async def test_cache_is_ignored_if_the_cluster_responds(scene: Scene) -> None:
    revision = await scene.write(b="1")
    await scene.mirror.start(scene.cached())
    assert scene.calls == [[("b", None, "1", revision)]]


async def test_cache_does_not_hide_a_rejected_listing(scene: Scene) -> None:
    scene.requests.fail("Range", denied())
    with pytest.raises(ClientError, match="permission denied"):
        await scene.mirror.start(scene.cached())


@pytest.mark.parametrize("outage", ["error", "timeout", "known"])
async def test_mirror_starts_from_its_cache_during_an_outage_and_catches_up(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, outage: str
) -> None:
    revision = await scene.write(b="1")
    if outage == "error":
        scene.requests.fail("Range", UnavailableError("no leader"))
    else:
        scene.requests.hang("Range")
    if outage == "timeout":
        monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.001)
    mirror = scene.create(**VIEW)
    options: dict[str, Any] = {"wait": False} if outage == "known" else {}
    await mirror.start(scene.cached(age_seconds=100), log_level=logging.ERROR, **options)
    mirror.check_started()
    assert warning_levels(caplog) == ([] if outage == "known" else ["ERROR"])
    if outage == "error":
        assert all(fact in caplog.text for fact in ("the price list", "100 s", "no leader"))
    assert (scene.names(), mirror.revision) == ("a", 0)
    assert 100 <= mirror.stale_seconds < 1000
    scene.timers.advance(10)
    assert problems(scene.client) == ["view_stale"]
    await scene.reaches(revision)
    assert scene.calls == [[("a", None, "cached", 0)], [("a", "cached", None, revision), ("b", None, "1", revision)]]
    assert (problems(scene.client), mirror.stale_seconds) == ([], 0)


async def test_start_during_a_known_outage_does_not_wait_for_a_response(scene: Scene) -> None:
    for _ in range(2):
        scene.requests.hang("Range")
    starting = asyncio.create_task(scene.mirror.start(scene.cached(), wait=False))
    await round_trips(scene.kv)
    assert starting.done()


# Tests of mirrors in a forked child.


async def test_read_notices_a_fork_that_ran_no_hooks(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror = await scene.start()
    monkeypatch.setattr(prefix_mirror, "notice_fork", lambda: simulate_fork(scene.client, monkeypatch, Mirror))
    monkeypatch.setattr(prefix_mirror, "os", SimpleNamespace(getpid=lambda: -1))
    mirror.check_started()
    assert tasks_in(prefix_mirror.__name__)


@pytest.mark.parametrize("read", ["stale_seconds", "published_revision", "check_started"])
async def test_forked_child_resumes_at_its_first_read(scene: Scene, monkeypatch: pytest.MonkeyPatch, read: str) -> None:
    mirror = await scene.start(**VIEW)
    simulate_fork(scene.client, monkeypatch, Mirror)
    assert scene.timers.pending == 0, "the child has no loop yet"
    await scene.write(a="1")
    if callable(value := getattr(mirror, read)):
        value()
    await eventually(scene.names)


async def test_forked_child_resumes_although_its_parents_connection_was_closed(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror = await scene.start(**VIEW)
    core = scene.client._core
    await core.watches.close()
    # Replace the watch hub, because a service's client creates a new one for each event loop.
    core.watches = WatchHub(core.channel)
    simulate_fork(scene.client, monkeypatch, Mirror)
    await scene.write(a="1")
    mirror.wake()
    await eventually(scene.names)


@pytest.mark.parametrize("was_stale", [False, True])
async def test_changes_since_a_fork_count_as_missed_only_if_the_parent_was_cut_off(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, was_stale: bool
) -> None:
    mirror = await scene.start()
    if was_stale:
        mirror.on_interrupted()
    # Fork twice, as a process does when it daemonizes.
    for _ in range(2):
        simulate_fork(scene.client, monkeypatch, Mirror)
    await scene.reaches(await scene.write(a="1"))
    await watching(scene.client)
    await scene.lose_event("b")
    await mirror.resync()
    assert scene.missed == ("ab" if was_stale else "b")


@pytest.mark.parametrize("state", ["not started", "closed", "closed in the child", "not resuming"])
async def test_forked_child_does_not_resume_an_inactive_mirror(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    if state != "not started":
        await scene.start(resumes=state != "not resuming")
    if state == "closed":
        await scene.mirror.close()
    simulate_fork(scene.client, monkeypatch, Mirror)
    if state == "closed in the child":
        await scene.mirror.close()
    scene.client._core.wake()
    assert not tasks_in(prefix_mirror.__name__)


async def test_forked_child_replaces_the_tasks_and_the_timer_of_its_parent(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror = await scene.start(**VIEW)
    mirror.on_resumed()
    await round_trips(scene.kv)
    fail_watches(scene.client, StoreReplacedError())
    of_parent = tasks_in(prefix_mirror.__name__)
    kept = simulate_fork(scene.client, monkeypatch, Mirror)
    assert all(task in kept for task in of_parent)
    scene.client._core.wake()
    assert scene.timers.pending == 2
    await scene.reaches(await scene.write(a="1"))
    await mirror.close()
    for task in of_parent:
        assert task.cancel(), "the child has cancelled a task of its parent"
    await asyncio.wait(of_parent)


@pytest.mark.parametrize("source", ["event", "listing"])
async def test_forked_child_reports_again_what_its_parent_was_reporting(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    class ForkError(Exception):
        """Ends the report, as a fork from another thread does in the child."""

    def on_change(changes: list[Change]) -> None:
        scene.record(changes)
        if len(changes) == 2 and not has_forked:
            raise ForkError

    has_forked = False
    mirror = await scene.start(on_change=on_change)
    with withheld_events(scene.client) as deliveries:
        await scene.write(a="1", b="1")
        await eventually(lambda: deliveries)
    with pytest.raises(ForkError):
        if source == "event":
            deliveries[0]()
        else:
            await mirror.resync()
    has_forked = True
    simulate_fork(scene.client, monkeypatch, Mirror)
    revision = await scene.write(b="2")
    await scene.reaches(revision)
    assert sorted(scene.calls[-1]) == [("a", None, "1", revision), ("b", "1", "2", revision)]
