"""How a registration begins and ends: without servers, before its own program answers, drained, forgotten, forked."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import textwrap

import pytest

from recipes import Client, ClientError, Discovery, NoInstanceError, RegistrationState, Registry, Status
from recipes._core.mirror import prefix_mirror
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.conftest import Connect
from tests.recipes.leases import revoke_unannounced
from tests.support.platforms import needs_fork

pytestmark = pytest.mark.asyncio

SECONDS = 60


async def addresses(view: Discovery, *expected: str) -> None:
    """Wait until the view has exactly these."""
    await view.wait_for(
        lambda view: sorted(instance.address for instance in view.instances) == sorted(expected), timeout=SECONDS
    )


async def test_registration_opens_during_an_outage_and_registers_afterwards(
    kv: Client, endpoint: str, namespace: str
) -> None:
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.3) as client:
        proxy.cut()
        with pytest.raises(ClientError):
            await Registry(client).register("web", "a:1").open()
        async with (
            Registry(kv).discover("web") as view,
            Registry(client).register("web", "a:1", wait=False) as registration,
        ):
            assert registration.state is RegistrationState.PENDING
            assert not view.instances
            proxy.restore()
            await registration.registered(timeout=SECONDS)
            assert registration.state is RegistrationState.REGISTERED
            await addresses(view, "a:1")


async def test_discovery_view_opens_empty_during_an_outage_and_fills_afterwards(
    kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.1)
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.3) as client:
        proxy.cut()
        with pytest.raises(ClientError):
            await Registry(client).discover("web").open()
        async with Registry(client).discover("web", wait=False) as view, Registry(kv).register("web", "a:1"):
            with pytest.raises(NoInstanceError, match="no server has been reached"):
                view.pick()
            assert view.stale_seconds > 0
            proxy.restore()
            await addresses(view, "a:1")
            assert view.stale_seconds == 0


async def test_pending_health_check_does_not_block_registration_open(kv: Client) -> None:
    serving = asyncio.Event()

    async def answers() -> bool:
        # Simulate a server that accepts the connection but does not respond yet.
        await serving.wait()
        return True

    async with Registry(kv).discover("web") as view:
        async with Registry(kv).register("web", "a:1", ttl=600, check=answers) as registration:
            assert registration.state is RegistrationState.PENDING
            assert not registration.healthy
            assert not view.instances
            serving.set()
            # The instance registers as soon as the pending check succeeds, long before the next regular one.
            await addresses(view, "a:1")
            # The view can get its event before the registration gets the response to its write.
            await registration.registered()
            assert registration.state is RegistrationState.REGISTERED
        assert registration.state is RegistrationState.CLOSED


async def test_passing_health_check_registers_the_instance_before_open_returns(kv: Client) -> None:
    async def passes() -> bool:
        return True

    async with Registry(kv).register("web", "a:1", instance_id="1", check=passes):
        assert await kv.get("services/web/1") is not None


async def test_registration_close_marks_the_instance_draining_before_removing_it(kv: Client, connect: Connect) -> None:
    registry = Registry(await connect())
    seen: list[tuple[str, Status]] = []
    async with Registry(kv).discover("web") as view:
        async with registry.register("web", "a:1", drain=0.3):
            await addresses(view, "a:1")
            view.on_change(lambda change: seen.append((change.kind, change.instance.status)))
        await addresses(view)
    assert seen == [("changed", Status.DRAINING), ("removed", Status.DRAINING)]


@pytest.mark.usefixtures("complete_cleanup")
async def test_cancelling_registration_close_ends_the_drain_and_deregisters(kv: Client) -> None:
    registration = await Registry(kv).register("web", "a:1", instance_id="1", drain=3600).open()
    async with Registry(kv).discover("web") as view:
        leaving = asyncio.ensure_future(registration.close())
        await view.wait_for(lambda view: view.instances[0].status is Status.DRAINING, timeout=SECONDS)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        assert await kv.get("services/web/1") is None


async def test_service_registration_warns_if_garbage_collected_without_being_opened(kv: Client) -> None:
    registration = Registry(kv).register("web", "a:1")
    assert registration.state is RegistrationState.NOT_OPEN
    assert repr(registration).endswith(", not open)")
    with pytest.warns(RuntimeWarning, match=r"web/.* was dropped without being opened, so nothing was registered"):
        del registration
    with pytest.raises(ValueError, match="drain=-1"):
        Registry(kv).register("web", "a:1", drain=-1)


async def test_awaiting_a_registration_opens_it(kv: Client) -> None:
    registration = await Registry(kv).register("web", "a:1", instance_id="1")
    assert repr(registration) == "Registration(web/1, up)"
    assert await kv.get("services/web/1") is not None
    await registration.close()


FORK = textwrap.dedent(
    """
    import json, os, sys
    from recipes.sync import Client, ForkedError, Registry

    client = Client(sys.argv[1], namespace=sys.argv[2])
    registry = Registry(client)
    opened = registry.register("web", "parent:1")
    opened.open()
    prepared = registry.register("web", "worker:1")

    def instances():
        return sorted(item.json()["address"] for item in client.range("services/web/", prefix=True))

    def worker(write):
        said = {"state": opened.state}
        try:
            opened.update(weight=2)
        except ForkedError as error:
            said["update"] = str(error)
        opened.close()
        said["after close"] = instances()
        with prepared:
            os.write(write, json.dumps(said).encode() + b"\\n")
            sys.stdin.readline()

    pipes = []
    for _ in range(2):
        read, write = os.pipe()
        if os.fork() == 0:
            worker(write)
            os._exit(0)
        pipes.append(read)
    said = [json.loads(os.read(read, 10000)) for read in pipes]
    with registry.discover("web") as view:
        view.wait_for(lambda view: len(view.instances) == 3, timeout=60)
    print(json.dumps({"workers": said, "all": instances()}), flush=True)
    for _ in pipes:
        os.wait()
    prepared.close()
    print(json.dumps([opened.state, instances()]), flush=True)
    opened.close()
    """
)


@needs_fork
async def test_forked_child_cannot_change_the_parent_registration(endpoint: str, namespace: str) -> None:
    arguments = [sys.executable, "-W", "ignore", "-c", FORK, endpoint, namespace]
    process = await asyncio.create_subprocess_exec(*arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    first = json.loads(await process.stdout.readline())
    # Closing its input makes the program stop its workers.
    process.stdin.close()
    last = json.loads(await process.stdout.readline())
    assert await process.wait() == 0
    for said in first["workers"]:
        assert said["state"] == "closed"
        assert "opened before the fork" in said["update"]
        assert "parent:1" in said["after close"]
    assert first["all"] == ["parent:1", "worker:1", "worker:1"]
    assert last == ["registered", ["parent:1"]]


async def test_registration_open_and_close_honour_timeouts_during_an_outage(
    endpoint: str, namespace: str, kv: Client
) -> None:
    loop = asyncio.get_running_loop()
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace) as client:
        registration = await Registry(client).register("web", "a:1", ttl=3, drain=3600).open()
        late = Registry(client).register("web", "b:1", ttl=3)
        proxy.cut()
        began = loop.time()
        with pytest.raises(TimeoutError):
            await late.open(timeout=0.2)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await registration.close()
        # Neither call has waited for the TTL, the drain period or the client's timeout.
        assert loop.time() - began < 2
        assert {late.state, registration.state} == {RegistrationState.CLOSED}
        proxy.restore()
        async with Registry(kv).discover("web") as view:
            await addresses(view)


async def test_registration_rewrites_its_record_when_a_restored_store_lacks_it(
    endpoint: str, namespace: str, kv: Client
) -> None:
    async with (
        FaultProxy(endpoint) as proxy,
        Client(proxy.endpoint, namespace=namespace) as client,
        Registry(client).register("web", "a:1", instance_id="1", ttl=600) as registration,
    ):
        for number in range(20):
            await kv.put("fill", str(number))
        assert registration.session is not None
        lease = registration.session.lease_id
        with EmbeddedNode() as restored:
            async with restored.client(namespace=namespace) as elsewhere:
                # Simulate a backup that contains the lease but not the instance's record.
                await elsewhere.grant_lease(600, lease_id=lease)
                proxy.redirect(restored.endpoint)
                async with Registry(elsewhere).discover("web") as view:
                    await addresses(view, "a:1")
                await registration.close()
                await revoke_unannounced(kv, lease)
