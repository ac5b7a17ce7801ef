"""A service's registration: its check, the record that workers share, and draining before the port closes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recipes import Client, Registry, Service, Status, sync
from recipes.client.cluster import Cluster, Member
from recipes.ctl.operations.instance_status import set_status
from recipes.discovery import own_address
from recipes.discovery.keys import requested_status_key, workers_prefix
from recipes.discovery.process_identity import has_exited, own_identity
from recipes.service.process import gunicorn_master
from recipes.service.process.gunicorn_master import GunicornMaster
from tests.support.platforms import needs_signals
from tests.support.processes import free_port, refusing_port
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


async def listen(port):
    return await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port)


@pytest.mark.asyncio
async def test_service_is_registered_only_while_its_port_accepts_connections(kv: Client, endpoint, namespace):
    svc, port = Service("orders", endpoints=endpoint, namespace=namespace, ttl=2, version="2.4.1"), free_port()
    svc.register(port=port, tags=["blue"], drain=3600)
    async with svc, Registry(kv).discover("orders") as view:
        await eventually(lambda: svc._runtime.announcer.registration is not None)
        assert not svc._runtime.announcer.registration.healthy
        assert view.instances == ()
        async with await listen(port):
            instance = (await view.wait_for()).pick()
            assert (instance.address, instance.tags) == (f"127.0.0.1:{port}", ("blue",))
            assert instance.version == "2.4.1"
        await view.wait_for(lambda view: not view.instances)
    # The stop did not wait for the drain period, since the port was closed.


@pytest.mark.asyncio
async def test_service_instance_shared_by_workers_is_marked_draining_only_when_the_last_one_stops(
    kv: Client, endpoint, namespace
):
    workers, changes = [Service("orders", endpoints=endpoint, namespace=namespace) for _ in range(3)], []
    async with Registry(kv).discover("orders") as view:
        view.on_change(lambda change: changes.append((change.kind, change.instance.status)))
        for worker in workers:
            worker.register(port=refusing_port(), check=None)
            await worker.start()
            await eventually(lambda worker=worker: getattr(worker._runtime.announcer.registration, "registrations", 0))
        # Stop the workers in reverse order, so that the one that wrote the shared record last stops first.
        for worker in reversed(workers):
            await worker.stop()
        await view.wait_for(lambda view: len(changes) >= 3)
    assert changes == [("added", Status.UP), ("changed", Status.DRAINING), ("removed", Status.DRAINING)]


async def registered(endpoint, namespace, port):
    svc = Service("orders", endpoints=endpoint, namespace=namespace)
    svc.register(port=port, check=None, drain=3600)
    await svc.start()
    await eventually(lambda: getattr(svc._runtime.announcer.registration, "registrations", 0))
    return svc


@pytest.mark.asyncio
async def test_recycled_gunicorn_worker_leaves_the_registration_up_for_its_successor(
    kv: Client, endpoint, namespace, monkeypatch
):
    port, changes = free_port(), []
    async with Registry(kv).discover("orders") as view:
        view.on_change(lambda change: changes.append((change.kind, change.instance.status)))
        async with await listen(port), asyncio.timeout(60):
            first, last = [await registered(endpoint, namespace, port) for _ in range(2)]
            await first.stop()
            with monkeypatch.context() as patch:
                patch.setattr(GunicornMaster, "is_listening", lambda _: True)
                await last.stop()
            left = await kv.get(f"services/orders/127.0.0.1:{port}")
            successor = await registered(endpoint, namespace, port)
        await kv.revoke_lease(left.lease_id)
        await successor.stop()
        await view.wait_for(lambda view: len(changes) >= 3)
    assert changes == [("added", Status.UP), ("changed", Status.DRAINING), ("removed", Status.DRAINING)]


@pytest.mark.asyncio
async def test_gunicorn_worker_that_gets_sigterm_before_its_master_still_drains(
    kv: Client, endpoint, namespace, monkeypatch
):
    listening = iter([True, True, False])
    monkeypatch.setattr(GunicornMaster, "is_listening", lambda _: next(listening))
    svc = await registered(endpoint, namespace, refusing_port())
    await svc._runtime.announcer.drain("sigterm")
    async with Registry(kv).discover("orders") as view:
        assert [instance.status for instance in view.instances] == [Status.DRAINING]
    await svc.stop()


async def status_of(kv, port):
    record = await kv.get(f"services/orders/127.0.0.1:{port}")
    return record and record.json()["status"]


@pytest.mark.asyncio
async def test_operator_drain_of_an_instance_survives_worker_restarts_until_undone(
    kv: Client, endpoint, namespace, caplog
):
    port = refusing_port()
    instance = f"127.0.0.1:{port}"
    workers = [await registered(endpoint, namespace, port) for _ in range(2)]
    assert await set_status(kv, "orders", instance, Status.DRAINING)
    for worker in workers:
        await worker.stop()
    assert await status_of(kv, port) is None

    successor = await registered(endpoint, namespace, port)
    assert await status_of(kv, port) == "draining"
    assert await set_status(kv, "orders", instance, Status.UP)
    assert await status_of(kv, port) == "up"
    await successor.stop()
    assert not await kv.range("services", prefix=True)
    assert "registered the same id" not in caplog.text


@pytest.mark.asyncio
async def test_drain_request_for_a_service_instance_can_be_withdrawn_while_it_is_not_running(kv: Client):
    await kv.put(requested_status_key("orders", "a:1"), "draining")
    assert await set_status(kv, "orders", "a:1", Status.UP)
    assert not await kv.range("services", prefix=True)
    with pytest.raises(LookupError):
        await set_status(kv, "orders", "a:1", Status.UP)


@pytest.mark.asyncio
async def test_drain_requests_interoperate_with_older_tools_and_workers(kv: Client, endpoint, namespace):
    port = refusing_port()
    key, request = f"services/orders/127.0.0.1:{port}", requested_status_key("orders", f"127.0.0.1:{port}")
    svc = await registered(endpoint, namespace, port)
    plain = (await kv.get(key)).json()

    async def becomes(status, record, lease):
        await kv.put(key, record, lease=lease)
        async with Registry(kv).discover("orders") as view:
            await view.wait_for(
                lambda view: (
                    [(one.status, one.wish) for one in view.instances]
                    == [(status, None if status is Status.UP else status)]
                )
            )

    await becomes(Status.DRAINING, {**plain, "wish": "draining"}, (await kv.get(key)).lease_id)
    assert (await kv.get(request)).text == "draining"
    older_worker = await kv.grant_lease(600)
    await becomes(Status.DRAINING, plain, older_worker)
    await becomes(Status.UP, {**plain, "status": "draining", "wish": "up"}, older_worker)
    assert await kv.get(request) is None
    await kv.revoke_lease(older_worker)
    await svc.stop()


@needs_signals
@pytest.mark.processes
@pytest.mark.asyncio
async def test_last_live_worker_drains_the_service_instance_despite_a_killed_workers_leftover_key(
    kv: Client, endpoint, namespace
):
    port = refusing_port()
    svc = await registered(endpoint, namespace, port)
    killed = await asyncio.create_subprocess_exec(sys.executable, "-S", "-c", "")
    await killed.wait()
    identity = f"{killed.pid}@{own_identity().partition('@')[2]}"
    lease = await kv.grant_lease(600)
    await kv.put(f"{workers_prefix('orders', f'127.0.0.1:{port}')}{lease:x}", identity, lease=lease)
    await svc.drain()
    assert await status_of(kv, port) == "draining"
    await svc.stop()
    assert await status_of(kv, port) is None
    await kv.revoke_lease(lease)


@pytest.mark.parametrize("identity", ["", own_identity(), "4194305@another machine"], ids=["0.4.0", "live", "remote"])
def test_sibling_worker_process_is_not_considered_exited_if_alive_remote_or_unidentified(identity):
    assert not has_exited(identity)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_gunicorn_master_is_detected_as_listening_on_a_unix_socket(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "gunicorn.arbiter", sys)
    monkeypatch.setattr(gunicorn_master, "_tcp_listeners", set)
    monkeypatch.setattr(
        gunicorn_master, "os", SimpleNamespace(getppid=os.getpid, getpid=os.getpid, readlink=os.readlink)
    )
    with socket.create_server(f"\0{tmp_path.name}{os.getpid()}", family=socket.AF_UNIX):
        master = GunicornMaster()
        assert master.is_listening()
    assert not master.is_listening()


@pytest.mark.parametrize(
    ("ages", "is_reload"),
    [([600, 0.1, 0.2], True), ([600], False), ([0.1], False), ([600, 300, 200], False)],
    ids=["reload", "shutdown", "shutdown after a recycled worker", "shutdown after SIGTTIN"],
)
def test_gunicorn_without_visible_sockets_is_reloading_while_a_new_set_of_workers_lives(monkeypatch, ages, is_reload):
    children = {os.getpid(): 601, **{-1 - index: age for index, age in enumerate(ages)}}
    monkeypatch.setattr(gunicorn_master, "_children", lambda parent: children)
    master = GunicornMaster(worker_count=2)
    assert master.is_listening() == is_reload
    children = {pid: age + 60 for pid, age in children.items()}
    assert master.is_listening() == is_reload
    children = {os.getpid(): 700}
    assert not master.is_listening()


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_gunicorn_master_finds_this_process_among_its_children():
    assert gunicorn_master._children(os.getppid())[os.getpid()] > 0


@pytest.mark.asyncio
async def test_service_under_a_development_server_stops_without_a_drain_delay(
    kv: Client, endpoint, namespace, monkeypatch
):
    monkeypatch.setenv("WERKZEUG_RUN_MAIN", "true")
    port = free_port()
    async with await listen(port), asyncio.timeout(60):
        await (await registered(endpoint, namespace, port)).stop()
    assert await status_of(kv, port) is None


@pytest.mark.asyncio
async def test_stopping_a_service_without_a_health_check_marks_it_draining_and_ends_its_handlers(
    kv: Client, endpoint, namespace
):
    svc, leading = Service("orders", endpoints=endpoint, namespace=namespace), []
    svc.register(address="https://localhost", check=None, drain=3600)

    @svc.leader("janitor")
    async def lead():
        leading.append(True)
        try:
            await asyncio.Future()
        finally:
            leading.clear()

    async with svc, Registry(kv).discover("orders") as view:
        await view.wait_for()
        await eventually(lambda: leading)
        stopping = asyncio.create_task(svc.stop())
        try:
            await view.wait_for(lambda view: [one.status for one in view.instances] == [Status.DRAINING])
            await eventually(lambda: not leading)
        finally:
            stopping.cancel()
        with pytest.raises(asyncio.CancelledError):
            await stopping
        await view.wait_for(lambda view: not view.instances)


@pytest.mark.asyncio
@pytest.mark.parametrize("scheme", ["tcp", "http"])
async def test_registry_accepts_a_tcp_or_http_health_check(kv: Client, scheme):
    port, status = free_port(), b"503"

    async def respond(reader, writer):
        if await reader.read(4096):
            writer.write(b"HTTP/1.1 %s X\r\nContent-Length: 0\r\n\r\n" % status)
        writer.close()

    check = "tcp" if scheme == "tcp" else f"http://127.0.0.1:{port}/health"
    async with Registry(kv).register("web", f"127.0.0.1:{port}", check=check) as registration:
        assert not registration.healthy
        async with await asyncio.start_server(respond, "127.0.0.1", port):
            assert (await registration._check._call() is None) is (scheme == "tcp")
            status = b"200"
            await registration.registered()


@pytest.mark.asyncio
async def test_routable_host_uses_the_route_to_peers_when_the_endpoint_is_local(node, monkeypatch):
    async def members(_):
        return [Member(1, "far", ("https://far.example:2380",), (), False)]

    routes = {"127.0.0.1": "127.0.0.1", "far.example": "10.0.0.5"}
    async with node.client() as client:
        assert await own_address.routable_host(client) == "127.0.0.1"
        monkeypatch.setattr(Cluster, "members", members)
        monkeypatch.setattr(
            own_address, "detect_source_host", AsyncMock(side_effect=lambda peers: routes[peers[0].host])
        )
        assert await own_address.routable_host(client) == "10.0.0.5"


SERVER = """
import signal, socket, sys
from recipes.sync import Service
port = socket.create_server(("127.0.0.1", int(sys.argv[1])))
def terminate(*_):
    view.wait_for(lambda view: [one.status.value for one in view.instances] == ["draining"], timeout=30)
    sys.exit(print("draining at SIGTERM"))
signal.signal(signal.SIGTERM, terminate)
svc = Service("web", namespace=sys.argv[2])
svc.register(port=int(sys.argv[1]), drain=2)
view = svc.discover("web")
svc.start()
print("started", flush=True)
while True:
    port.accept()[0].close()
"""


@needs_signals
@pytest.mark.processes
def test_web_server_gets_sigterm_only_after_its_instance_is_marked_draining(node, namespace):
    command = [sys.executable, "-c", SERVER, str(free_port()), namespace]
    environ = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint}
    with (
        sync.Client(node.endpoint, namespace=namespace, timeout=30) as kv,
        sync.Registry(kv).discover("web") as view,
        subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as server,
    ):
        try:
            assert server.stdout.readline() == "started\n"
            view.wait_for(timeout=60)
            server.send_signal(signal.SIGTERM)
            assert server.communicate(timeout=60)[0] == "draining at SIGTERM\n"
        finally:
            server.kill()
        assert not kv.range("services", prefix=True), "it deregisters at exit, without waiting for its lease"
