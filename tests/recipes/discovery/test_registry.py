from __future__ import annotations

import asyncio
import json
import stat
from pathlib import Path

import pytest

from recipes import (
    Client,
    ClientError,
    Discovery,
    Ejection,
    InstanceChange,
    LeastOutstanding,
    NoInstanceError,
    Registration,
    Registry,
    SessionState,
    Status,
)
from recipes._core.mirror import prefix_mirror
from recipes._runtime.instance import Instance
from recipes.formats import FormatName, Native
from recipes.testing import FaultProxy, compact, drop_connection, expire_session, pause_session
from tests.recipes.conftest import Connect
from tests.support.platforms import WINDOWS

pytestmark = pytest.mark.asyncio

SECONDS = 60


async def addresses(view: Discovery, *expected: str) -> None:
    """Wait until the view has exactly these."""

    def holds(view: Discovery) -> bool:
        return sorted(instance.address for instance in view.instances) == sorted(expected)

    await view.wait_for(holds, timeout=SECONDS)


async def test_registered_instance_is_stored_and_discovered(kv: Client) -> None:
    registry = Registry(kv)
    async with (
        registry.register("payments", "10.0.0.5:8443", metadata={"zone": "a"}, weight=2, ttl=10) as registration,
        registry.discover("payments") as payments,
    ):
        instance = payments.pick()
        assert instance == registration.instance
        assert (instance.address, instance.metadata, instance.weight) == ("10.0.0.5:8443", {"zone": "a"}, 2)
        item = await kv.get(f"services/payments/{instance.id}")
        assert item is not None
        assert item.json() == {
            "address": "10.0.0.5:8443",
            "metadata": {"zone": "a"},
            "weight": 2,
            "tags": [],
            "version": "",
            "status": "up",
        }
        assert registration.session is not None
        assert item.lease_id == registration.session.lease_id
    assert not await kv.range("services/", prefix=True)


async def test_discovery_view_reports_added_changed_and_removed_instances(kv: Client, connect: Connect) -> None:
    changes: list[InstanceChange] = []
    async with Registry(kv).discover("payments") as view:
        view.on_change(changes.append)
        with pytest.raises(NoInstanceError, match="'payments' has no instance"):
            view.pick()
        registry = Registry(await connect())
        one = await registry.register("payments", "a:1", instance_id="1").open()
        await addresses(view, "a:1")
        two = await registry.register("payments", "b:1", instance_id="2").open()
        await addresses(view, "a:1", "b:1")
        await one.update(status="draining")
        await view.wait_for(lambda view: len(view.available) == 1, timeout=SECONDS)
        assert {view.pick().address for _ in range(5)} == {"b:1"}
        await two.close()
        await addresses(view, "a:1")
        with pytest.raises(NoInstanceError, match="1 known, none of them up"):
            view.pick()
        await one.close()
        await addresses(view)
    assert [(change.kind, change.instance.id) for change in changes] == [
        ("added", "1"),
        ("added", "2"),
        ("changed", "1"),
        ("removed", "2"),
        ("removed", "1"),
    ]
    assert [change.revision for change in changes] == sorted(change.revision for change in changes)


async def test_instance_registers_again_after_its_lease_is_lost(kv: Client, connect: Connect) -> None:
    async with (
        Registry(await connect()).register("s", "a:1", instance_id="1") as registration,
        Registry(kv).discover("s") as view,
    ):
        await registration.update(address="b:1")
        lost = registration.session
        assert lost is not None
        removed = asyncio.Event()
        view.on_change(lambda change: removed.set() if change.kind == "removed" else None)
        await expire_session(lost)
        await asyncio.wait_for(removed.wait(), SECONDS)
        await registration.registered(timeout=SECONDS)
        # The registration restores its current record, and not the one that it started with.
        await addresses(view, "b:1")
        assert registration.session is not lost
        item = await kv.get("services/s/1")
        assert item is not None
        assert registration.session is not None
        assert item.lease_id == registration.session.lease_id


async def test_instance_registers_again_after_its_key_is_deleted(kv: Client, connect: Connect) -> None:
    async with (
        Registry(await connect()).register("s", "a:1", instance_id="1") as registration,
        kv.watch("services/s/1") as events,
    ):
        session = registration.session
        for _ in range(3):
            await kv.delete("services/s/1")
            assert (await events.next(SECONDS)).is_delete
            again = await events.next(SECONDS)
            assert again.is_put
            assert session is not None
            assert again.item.lease_id == session.lease_id


async def test_registration_restores_its_record_after_it_is_overwritten(kv: Client, connect: Connect) -> None:
    async with (
        Registry(await connect()).register("s", "a:1", instance_id="1"),
        kv.watch("services/s/1") as events,
    ):
        await kv.put("services/s/1", "nonsense")
        assert (await events.next(SECONDS)).text == "nonsense"
        assert json.loads((await events.next(SECONDS)).value)["address"] == "a:1"


async def test_registration_close_keeps_the_record_of_a_process_that_took_over_its_id(
    kv: Client, connect: Connect
) -> None:
    old = await Registry(await connect()).register("s", "old:1", instance_id="1").open()
    async with Registry(kv).discover("s") as view:
        new = await Registry(kv).register("s", "new:1", instance_id="1").open()
        await addresses(view, "new:1")
        await old.close()
        item = await kv.get("services/s/1")
        # Closing the old registration has not deleted the new one's record.
        assert item is not None
        await new.close()
        await addresses(view)


async def test_dead_instance_leaves_discovery_when_its_ttl_expires(kv: Client, connect: Connect) -> None:
    registration = await Registry(await connect()).register("s", "a:1", ttl=2).open()
    async with Registry(kv).discover("s") as view:
        await addresses(view, "a:1")
        session = registration.session
        assert session is not None
        pause_session(session)
        task = registration._task
        assert task is not None
        # Simulate the death of the registered process.
        task.cancel()
        await addresses(view)
        assert session.state is SessionState.LOST
    await registration.close()


async def test_discovery_view_keeps_instances_during_an_outage_and_reports_staleness(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    registry = Registry(await connect())
    async with (
        registry.register("s", "a:1"),
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Registry(kv).discover("s") as view,
    ):
        await view.wait_for(timeout=SECONDS)
        assert view.stale_seconds == 0
        # Once this watch has started, so has the view's, which was requested earlier on the same stream.
        async with kv.watch("services/", prefix=True) as events:
            proxy.cut()
            with pytest.raises(TimeoutError):
                await events.next(0.1)
        assert view.stale_seconds > 0
        assert view.pick().address == "a:1"
        async with registry.register("s", "b:1"):
            proxy.restore()
            await addresses(view, "a:1", "b:1")
            await view.wait_for(lambda view: view.stale_seconds == 0, timeout=SECONDS)


@pytest.mark.usefixtures("short_removal_grace")
async def test_discovery_view_relists_after_compaction_without_gaps_or_duplicates(
    endpoint: str, namespace: str, connect: Connect
) -> None:
    other = await connect()
    registry = Registry(other)
    stays = await registry.register("s", "stays:1", instance_id="1").open()
    goes = await registry.register("s", "goes:1", instance_id="2").open()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as kv:
        changes: list[tuple[str, str]] = []
        async with Registry(kv).discover("s") as view:
            view.on_change(lambda change: changes.append((change.kind, change.instance.address)))
            await addresses(view, "stays:1", "goes:1")
            proxy.cut()
            await goes.close()
            comes = await registry.register("s", "comes:1", instance_id="3").open()
            await stays.update(address="moved:1")
            await compact(other)
            proxy.restore()
            await addresses(view, "moved:1", "comes:1")
            assert view._mirror.relists == 1
            await comes.update(status="down")
            await view.wait_for(lambda view: len(view.available) == 1, timeout=SECONDS)
            assert sorted(changes) == [
                ("added", "comes:1"),
                ("changed", "comes:1"),
                ("changed", "moved:1"),
                ("removed", "goes:1"),
            ]
        await comes.close()
    await stays.close()


@pytest.mark.usefixtures("short_removal_grace")
async def test_discovery_view_drops_an_instance_removed_at_the_compact_revision(
    endpoint: str, namespace: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0.1)
    other = await connect()
    goes = await Registry(other).register("s", "goes:1").open()
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as kv,
        Registry(kv).discover("s") as view,
    ):
        await addresses(view, "goes:1")
        # Once this watch has started, so has the view's, which was requested earlier on the same stream.
        async with kv.watch("s"):
            proxy.cut()
        await goes.close()
        # The watch will resume at the compacted revision, where etcd 3.5.1 no longer reports the deletion.
        await compact(other)
        proxy.restore()
        await addresses(view)


async def test_discovery_view_skips_and_counts_invalid_records(kv: Client, caplog: pytest.LogCaptureFixture) -> None:
    await kv.put("services/s/bad", "{")
    await kv.put("services/s/odd", '{"metadata": {}}')
    await kv.put("services/s/good", '{"address": "a:1", "unknown": 1}')
    async with Registry(kv).discover("s") as view:
        assert [instance.id for instance in view.instances] == ["good"]
        assert view.invalid_records == 2
        assert "the record has no address" in caplog.text


async def test_discover_filters_by_tags(kv: Client) -> None:
    registry = Registry(kv)
    async with (
        registry.register("s", "a:1", tags=["gpu", "eu"]),
        registry.register("s", "b:1", tags=["eu"]),
        registry.discover("s", tags=["gpu"]) as view,
    ):
        assert [instance.address for instance in view.instances] == ["a:1"]


async def test_discovery_picks_by_weight_by_default_and_counts_borrowed_instances_as_busy(kv: Client) -> None:
    registry = Registry(kv)
    async with (
        registry.register("s", "a:1", instance_id="1"),
        registry.register("s", "b:1", instance_id="2"),
        registry.register("s", "c:1", instance_id="3", weight=2),
        registry.discover("s") as view,
    ):
        assert 47 <= [view.pick().id for _ in range(100)].count("3") <= 53
        equal = view.instances[2:]
        assert "".join(view.pick(exclude=equal).address[0] for _ in range(4)) in ("abab", "baba")
        least = LeastOutstanding()
        async with view.borrow(strategy=least) as first:
            assert first.address == "c:1"
            chosen = {view.pick(strategy=least).id for _ in range(50)}
            assert chosen == {"1", "2", "3"}
            async with view.borrow(exclude=view.instances[1:]) as second:
                assert second.id == "1"
                assert {view.pick(strategy=least).id for _ in range(50)} == {"2", "3"}
        assert {view.pick(strategy=least).id for _ in range(20)} == {"3"}


async def test_registration_update_returns_after_the_record_is_stored(kv: Client) -> None:
    async with Registry(kv).register("s", "a:1", instance_id="1") as registration:
        await registration.update(metadata={"load": "0.5"}, weight=3, tags=["x"], version="2")
        item = await kv.get("services/s/1")
        assert item is not None
        stored = Native().decode("s", "1", item.value)
        assert stored == registration.instance
        assert (stored.metadata, stored.weight, stored.tags, stored.version) == ({"load": "0.5"}, 3, ("x",), "2")


async def test_registration_and_discovery_view_survive_dropped_connections(kv: Client, connect: Connect) -> None:
    client = await connect()
    changes: list[str] = []
    async with Registry(client).register("s", "a:1", ttl=60) as registration, Registry(kv).discover("s") as view:
        view.on_change(lambda change: changes.append(change.kind))
        for number in range(4):
            drop_connection(client)
            drop_connection(kv)
            await registration.update(address=f"a:{number}", timeout=SECONDS)
            await addresses(view, f"a:{number}")
        # The view never reported the instance as removed during the reconnects.
        assert set(changes) == {"changed"}


async def test_cancelled_registration_open_leaves_no_record(kv: Client) -> None:
    for steps in range(12):
        registration = Registry(kv).register("s", "a:1")
        task: asyncio.Task[Registration] = asyncio.ensure_future(registration.open())
        for _ in range(1 + steps * 5):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            await registration.close()
        assert not await kv.range("services/", prefix=True)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("a/b", "a:1"), "without slashes"),
        (("s", ""), "address is empty"),
    ],
)
async def test_register_rejects_invalid_arguments(kv: Client, arguments: tuple[str, str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Registry(kv).register(*arguments)
    with pytest.raises(ValueError, match="weight=0"):
        Registry(kv).register("s", "a:1", weight=0)
    with pytest.raises(ValueError, match="ttl=1: expected an integer from 2 to"):
        Registry(kv).register("s", "a:1", ttl=1)


async def test_instance_is_deregistered_while_its_health_check_fails(kv: Client, connect: Connect) -> None:
    answers = {"healthy": False}
    asked = asyncio.Event()

    async def check() -> bool:
        asked.set()
        if not answers["healthy"]:
            raise ConnectionRefusedError("the database is away")
        return True

    registration = Registry(await connect()).register("s", "a:1", ttl=60, check=check, check_interval=0.05)
    async with Registry(kv).discover("s") as view:
        opening = asyncio.ensure_future(registration.open())
        await asyncio.wait_for(asked.wait(), SECONDS)
        assert not view.instances
        answers["healthy"] = True
        await opening
        await addresses(view, "a:1")
        answers["healthy"] = False
        # The unhealthy instance is removed long before its TTL expires.
        await addresses(view)
        assert not registration.healthy
        await kv.get("a round trip")
        assert registration.session is None
        answers["healthy"] = True
        await registration.registered(timeout=SECONDS)
        await addresses(view, "a:1")
        await registration.close()
        await addresses(view)


async def test_discovery_view_opens_from_its_cache_file_during_an_outage(
    endpoint: str, namespace: str, connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.2)
    registry = Registry(await connect())
    cache = tmp_path / "deep" / "payments.json"
    async with registry.register("s", "old:1", instance_id="1", tags=["eu"]), FaultProxy(endpoint) as proxy:
        async with (
            Client(proxy.endpoint, namespace=namespace) as kv,
            Registry(kv).discover("s", cache=cache) as view,
        ):
            assert view.pick().address == "old:1"
        assert WINDOWS or stat.S_IMODE(cache.stat().st_mode) == 0o600
        proxy.cut()
        async with Client(proxy.endpoint, namespace=namespace, timeout=0.5) as kv:
            with pytest.raises(ClientError):
                await Registry(kv).discover("s").open()
            with pytest.raises(ClientError):
                # The cache file belongs to another service, so it cannot be used.
                await Registry(kv).discover("other", cache=cache).open()
            async with Registry(kv).discover("s", cache=cache) as view:
                assert (view.pick().address, view.pick().tags) == ("old:1", ("eu",))
                assert view.stale_seconds > 0
                async with registry.register("s", "new:1", instance_id="2"):
                    proxy.restore()
                    await addresses(view, "old:1", "new:1")
                    assert view.stale_seconds == 0


async def test_service_registry_reads_and_writes_records_in_the_go_grpc_resolver_format(kv: Client) -> None:
    registry = Registry(kv, format="grpc-naming")
    # Go's endpoint manager writes these records for the target "prod/payments", without and with metadata.
    await kv.put("prod/payments/10.0.0.9:80", '{"Op":0,"Addr":"10.0.0.9:80","Metadata":null}')
    await kv.put("prod/payments/10.0.0.8:80", '{"Op":0,"Addr":"10.0.0.8:80","Metadata":{"zone":"b","shard":3}}')
    async with (
        registry.register("prod/payments", "10.0.0.5:80", instance_id="me") as plain,
        registry.register("prod/payments", "10.0.0.6:80", instance_id="rich", weight=2, tags=["gpu"]),
        registry.discover("prod/payments") as view,
    ):
        item = await kv.get("prod/payments/me")
        assert item is not None
        assert item.text == '{"Op":0,"Addr":"10.0.0.5:80","Metadata":null}'
        rich = await kv.get("prod/payments/rich")
        assert rich is not None
        # The metadata is stored as a string, because a JSON object would make Go's resolver panic.
        assert isinstance(json.loads(rich.value)["Metadata"], str)
        by_address = {instance.address: instance for instance in view.instances}
        assert len(by_address) == 4
        assert by_address["10.0.0.8:80"].metadata == {"zone": "b", "shard": "3"}
        assert (by_address["10.0.0.6:80"].weight, by_address["10.0.0.6:80"].tags) == (2, ("gpu",))
        # Go's format has no status, so a draining instance deletes its record instead.
        await plain.update(status="draining", timeout=SECONDS)
        assert await kv.get("prod/payments/me") is None
        await plain.update(status="up", timeout=SECONDS)
        assert await kv.get("prod/payments/me") is not None
    assert len(await kv.range("prod/", prefix=True)) == 2


async def test_registry_writes_and_reads_records_in_the_coredns_format(kv: Client) -> None:
    registry = Registry(kv, format="skydns")
    await kv.put("/skydns/local/example/payments/x1", '{"host":"10.0.0.9","port":80,"text":"by hand"}')
    async with (
        registry.register("payments.example.local", "10.0.0.5:8443", instance_id="a1", weight=2, ttl=20),
        registry.register("payments.example.local", "[fd00::1]:8443", instance_id="a2", ttl=20),
        registry.discover("payments.example.local") as view,
    ):
        item = await kv.get("/skydns/local/example/payments/a1")
        assert item is not None
        assert item.json() == {"host": "10.0.0.5", "port": 8443, "weight": 200, "ttl": 20}
        assert [(one.id, one.address, one.weight) for one in view.instances] == [
            ("a1", "10.0.0.5:8443", 2.0),
            ("a2", "[fd00::1]:8443", 1.0),
            ("x1", "10.0.0.9:80", 1.0),
        ]
        assert view.instances[2].metadata == {"text": "by hand"}


@pytest.mark.parametrize(
    ("format", "service", "address", "instance_id", "message"),
    [
        ("grpc-naming", "/payments", "a:1", "1", "start or end with a slash"),
        ("skydns", "a..b", "a:1", "1", "must be a domain name"),
        ("skydns", "a.b", "a:port", "1", "host:port"),
        ("skydns", "a.b", "a:1", "a.b", "letters and digits"),
        ("native", "s", "a:1", "", "instance_id is empty"),
        ("consul", "s", "a:1", "1", 'must be "native", "grpc-naming" or "skydns"'),
    ],
)
async def test_register_rejects_a_value_that_the_record_format_cannot_represent(
    kv: Client, format: FormatName, service: str, address: str, instance_id: str, message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        Registry(kv, format=format).register(service, address, instance_id=instance_id)


async def test_discovery_view_ejects_an_instance_whose_calls_fail(kv: Client, caplog: pytest.LogCaptureFixture) -> None:
    registry = Registry(kv)
    async with (
        registry.register("s", "good:1", instance_id="1"),
        registry.register("s", "bad:1", instance_id="2"),
        registry.discover("s", ejection=Ejection(failures=2, seconds=3600, seconds_max=3600)) as view,
    ):
        bad = 0
        for _ in range(20):
            try:
                async with view.borrow() as instance:
                    if instance.address == "bad:1":
                        bad += 1
                        raise ConnectionResetError
            except ConnectionResetError:
                pass
        assert bad == 2
        assert "calls to bad:1 are failing" in caplog.text
        assert not view._outstanding
        # An error in the application's own code does not count as a failure of the instance.
        with pytest.raises(ZeroDivisionError):
            async with view.borrow() as instance:
                raise ZeroDivisionError
        assert view.pick().address == "good:1"


async def test_discovery_view_pick_filters_by_tags(kv: Client) -> None:
    registry = Registry(kv)
    async with (
        registry.register("s", "a:1", tags=["gpu", "eu"]),
        registry.register("s", "b:1", tags=["eu"]),
        registry.discover("s") as view,
    ):
        assert {view.pick(tags=["gpu"]).address for _ in range(4)} == {"a:1"}
        assert {view.pick(tags=["eu"]).address for _ in range(4)} == {"a:1", "b:1"}
        with pytest.raises(NoInstanceError, match="with the tags us; 2 without"):
            view.pick(tags=["us"])


async def test_native_record_format_round_trips_an_instance() -> None:
    instance = Instance("s", "1", "a:1", {"k": "v"}, 1.5, ("t",), "1.0", Status.DRAINING)
    assert Native().decode("s", "1", Native().encode(instance, 10) or b"") == instance
