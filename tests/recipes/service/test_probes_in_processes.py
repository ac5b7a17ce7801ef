"""The probes of real processes, under each way to start a service, on a store with authentication."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import pytest_asyncio

from recipes import Client, Registry
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.service.probing import Scrape, get
from tests.support.platforms import needs_linux
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.processes, needs_linux("fork and process groups")]

PASSWORD = "a password of the tests"


class Instance:
    """A running copy of ``probed_app.py``."""

    def __init__(self, kind: str, port: int, probes: str, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.url = f"http://127.0.0.1:{port}"
        self.has_probe_port = kind not in ("uvicorn", "gunicorn")
        self.probes = f"http://{probes}" if self.has_probe_port else self.url

    async def probe(self, name: str) -> tuple[int, str]:
        assert self.process.poll() is None
        return await get(self.probes + (f"/{name}z" if self.has_probe_port else f"/health/{name}"))

    async def becomes(self, live: int, ready: int, reason: str = "") -> None:
        """Wait for these statuses, and for the reason in the body of a probe port."""

        async def has_arrived() -> bool:
            status, body = await self.probe("ready")
            is_expected = status == ready and (not self.has_probe_port or body == (reason or "ok"))
            return is_expected and (await self.probe("live"))[0] == live

        await eventually(has_arrived)

    async def has_ready_processes(self, count: int) -> bool:
        """Return whether so many processes are ready. The readiness probe already passes if one is."""
        return (await self.scrape()).values("shop_ready") == [1] * count

    async def scrape(self) -> Scrape:
        status, text = await get(f"{self.probes}/metrics")
        return Scrape(text if status == 200 else "")

    async def reports(self, name: str, **labels: str) -> bool:
        return sum((await self.scrape()).values(name, **labels)) > 0


class Site:
    """A store behind a proxy. The user ``app`` may do everything but register, and the user ``root`` everything."""

    def __init__(self, root: Client, proxy: FaultProxy, directory: Path, cleanup: ExitStack) -> None:
        self.root = root
        self.proxy = proxy
        self.directory = directory
        self._cleanup = cleanup

    async def allow_registration(self) -> None:
        await self.root.auth.grant_permission("app", "readwrite", "services/", prefix=True)

    def start(self, kind: str, *options: str, user: str = "app", processes: int = 2, drain: float = 600) -> Instance:
        port = free_port()
        probes = f"127.0.0.1:{free_port()}"
        commands = {
            "kvctl": ["recipes.ctl", "serve", "probed_app:svc", "--register", f"--probes={probes}"],
            "uvicorn": ["uvicorn", "probed_app:app", f"--port={port}", "--no-access-log"],
            "gunicorn": ["gunicorn", "probed_app:app", f"--bind=127.0.0.1:{port}", "--no-control-socket"],
        }
        if kind in ("worker", "blocking", "kvctl"):
            # These have no server of their own, so the test listens on the port that they register.
            self._cleanup.enter_context(socket.create_server(("127.0.0.1", port), backlog=4096))
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *filter(None, [os.environ.get("PYTHONPATH")])]),
            "KVCTL_ENDPOINTS": self.proxy.endpoint,
            "KVCTL_USER": f"{user}:{PASSWORD}",
            "KIND": kind,
            "PORT": str(port),
            "PROBES": probes,
            "PROCESSES": str(processes),
            "DRAIN": str(drain),
        }
        command = [sys.executable, "-m", *commands.get(kind, ["probed_app"]), *options]
        process = subprocess.Popen(command, cwd=self.directory, env=environment, start_new_session=True)
        self._cleanup.enter_context(process)
        self._cleanup.callback(kill_group, process)
        return Instance(kind, port, probes, process)


def kill_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def secured_node() -> Iterator[EmbeddedNode]:
    async def secure() -> None:
        async with node.client() as kv:
            for name in ("root", "app"):
                await kv.auth.add_role(name)
                await kv.auth.add_user(name, PASSWORD)
                await kv.auth.grant_role(name, name)
            await kv.auth.grant_permission("app", "readwrite", b"\0", range_end="services/")
            await kv.auth.grant_permission("app", "readwrite", "services0", from_key=True)
            await kv.auth.enable()

    with EmbeddedNode() as node:
        asyncio.run(secure())
        yield node


@pytest_asyncio.fixture
async def site(secured_node: EmbeddedNode, tmp_path: Path) -> AsyncIterator[Site]:
    root = Client(secured_node.endpoint, user="root", password=PASSWORD, timeout=SECONDS_MAX)
    async with root, FaultProxy(secured_node.endpoint) as proxy:
        with ExitStack() as cleanup:
            site = Site(root, proxy, tmp_path, cleanup)
            yield site
        await site.allow_registration()
        await root.auth.revoke_permission("app", "services/", prefix=True)
        await root.delete("", prefix=True)


async def stays_unready_until_refused(instance: Instance) -> None:
    async def is_refused() -> bool:
        assert (await instance.probe("ready"))[0] != 200
        return await instance.reports("recipes_problems", recipes_problem_kind="registration_rejected")

    await eventually(is_refused)
    await instance.becomes(200, 503, "registration refused")


@pytest.mark.parametrize(
    "kind", [pytest.param("worker", marks=pytest.mark.release), "kvctl", "blocking", "tornado", "uvicorn", "gunicorn"]
)
async def test_probes_follow_the_state_of_the_process(site: Site, kind: str) -> None:
    site.proxy.cut()
    instance = site.start(kind)
    await instance.becomes(200, 503, "starting")
    site.proxy.restore()
    await stays_unready_until_refused(instance)

    await site.allow_registration()
    await instance.becomes(200, 200)
    assert kind == "uvicorn" or await site.root.range("services/shop/", prefix=True)
    await eventually(lambda: instance.has_ready_processes(2 if kind == "tornado" else 1))
    await eventually(lambda: site.root.range("services/shop/", prefix=True))
    await eventually(lambda: instance.reports("recipes_leader", recipes_election="leaders/shop/planner"))

    async def has_stepped_down() -> bool:
        assert [(await instance.probe(name))[0] for name in ("live", "ready")] == [200, 200]
        return not await instance.reports("recipes_leader")

    site.proxy.cut()
    await eventually(has_stepped_down)
    assert await has_stepped_down()
    site.proxy.restore()

    if instance.has_probe_port:
        (site.directory / "block").touch()
        await instance.becomes(503, 503, "event loop blocked")
        # The problem is reported on another thread than the one that decides on liveness.
        await eventually(lambda: instance.reports("recipes_problems", recipes_problem_kind="event_loop_blocked"))
        site.proxy.cut()
        await instance.becomes(200, 503, "event loop blocked")
        site.proxy.restore()
        await instance.becomes(503, 503, "event loop blocked")
        (site.directory / "block").unlink()
        await instance.becomes(200, 200)

    instance.process.terminate()
    await instance.becomes(200, 503, "draining")


async def test_parent_reports_on_each_tornado_process_and_on_its_replacement(site: Site) -> None:
    instance = site.start("tornado", user="root")
    await eventually(lambda: instance.has_ready_processes(2))
    await instance.becomes(200, 200)

    async def start_times() -> set[tuple[str, float]]:
        samples = (await instance.scrape()).samples
        return {(one.labels["recipes_process"], one.value) for one in samples if one.name.startswith("process_start")}

    async def leaders() -> list[float]:
        return sorted((await instance.scrape()).values("recipes_leader"))

    async def has_one_leader() -> bool:
        return await leaders() == [0, 1]

    await eventually(has_one_leader)
    before = await start_times()
    assert {number for number, _ in before} == {"0", "1"}

    async def is_replaced() -> bool:
        assert [(await instance.probe(name))[0] for name in ("live", "ready")] == [200, 200]
        after = await start_times()
        return len(after) == 2 and len(after - before) == 1

    # The replacement waits for its settings, and its sibling keeps the instance ready.
    site.proxy.cut()
    os.kill(int((await get(f"{instance.url}/pid"))[1]), signal.SIGKILL)
    await eventually(is_replaced)
    assert {number for number, _ in await start_times()} == {"0", "1"}


@pytest.mark.parametrize("kind", ["gunicorn", "tornado", pytest.param("uvicorn", marks=pytest.mark.release)])
async def test_workers_that_are_replaced_during_an_outage_are_ready(site: Site, kind: str) -> None:
    workers = 1 if kind == "gunicorn" else 2
    (site.directory / "no-settings").touch()
    instance = site.start(kind, f"--workers={workers}", user="root")
    await instance.becomes(200, 200)
    site.proxy.cut()
    original = []
    for _ in range(workers):
        # Stop each worker that has responded, so that another one gets the next request.
        original.append(int((await get(f"{instance.url}/pid"))[1]))
        os.kill(original[-1], signal.SIGSTOP)
    for pid in original:
        os.kill(pid, signal.SIGKILL)
    assert int((await get(f"{instance.url}/pid"))[1]) not in original
    await instance.becomes(200, 200)


async def test_parent_responds_beside_a_frozen_child_and_fails_a_scrape_with_a_broken_collector(site: Site) -> None:
    (site.directory / "impatient").touch()
    instance = site.start("tornado", user="root")
    await instance.becomes(200, 200)
    (site.directory / "broken").touch()

    async def has_failed() -> bool:
        return (await get(f"{instance.probes}/metrics"))[0] == 500

    await eventually(has_failed)
    (site.directory / "broken").unlink()

    pid = int((await get(f"{instance.url}/pid"))[1])
    os.kill(pid, signal.SIGSTOP)
    await instance.becomes(503, 503, "event loop blocked")
    await eventually(lambda: instance.reports("shop_stock"))
    os.kill(pid, signal.SIGCONT)
    await instance.becomes(200, 200)


async def test_kvctl_serve_leaves_the_import_of_prometheus_client_to_the_application() -> None:
    program = "import sys, recipes.ctl.sidecar.serve; sys.exit('prometheus_client' in sys.modules)"
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program)
    assert await process.wait() == 0


async def test_rolling_deploy_stops_at_an_instance_that_may_not_register_and_fails_no_call(site: Site) -> None:
    def start(user: str) -> Instance:
        return site.start("tornado", user=user, processes=1, drain=1)

    async def replace(old: Instance, user: str) -> Instance:
        """Take one step of the deploy, and return the instance that serves afterwards."""
        new = start(user)
        reasons = []

        async def has_verdict() -> bool:
            reasons.append((await new.probe("ready"))[1])
            return reasons[-1] in ("ok", "registration refused")

        await eventually(has_verdict)
        if reasons[-1] != "ok":
            return old
        old.process.terminate()
        await eventually(lambda: old.process.poll() is not None)
        return new

    old = start("root")
    await old.becomes(200, 200)
    callers = []

    async def call_continuously() -> None:
        while True:
            status, pid = await get(f"http://{view.pick().address}/pid")
            assert status == 200
            callers.append(int(pid))
            await asyncio.sleep(0.02)

    async with Registry(site.root).discover("shop") as view, asyncio.TaskGroup() as tasks:
        calls = tasks.create_task(call_continuously())
        assert await replace(old, "app") is old
        new = await replace(old, "root")
        await eventually(lambda: callers[-1] == new.process.pid)
        calls.cancel()
    assert set(callers) == {old.process.pid, new.process.pid}


@pytest.mark.parametrize(("is_taken", "message"), [(True, "cannot serve the probes at"), (False, "expected a port")])
async def test_kvctl_reports_an_unusable_address_in_one_line(site: Site, capfd, is_taken: bool, message: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}" if is_taken else "everywhere"
        process = site.start("kvctl", f"--probes={address}").process
        await eventually(process.poll)
    (line,) = capfd.readouterr().err.splitlines()
    assert message in line
