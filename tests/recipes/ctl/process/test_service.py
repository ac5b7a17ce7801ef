"""``run`` and ``register``, with their checks."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from pathlib import Path

import pytest

from recipes import Client
from recipes.testing import FaultProxy
from tests.recipes.ctl.process.launching import (
    RUN,
    complaint,
    end_of,
    kvctl,
    kvctl_here,
    line_of,
    registered,
)

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

ECHO = ("--", "sh", "-c", "echo $PORT; exec cat")


async def test_kvctl_run_registers_each_instance_while_its_program_runs(endpoint: str, kv: Client) -> None:
    async with (
        kvctl(endpoint, *RUN, *ECHO) as first,
        kvctl(endpoint, "run", "web", "--port=80", "--tag=a,b", "--meta=zone=z", "--weight=2", *ECHO) as second,
    ):
        addresses = {f"127.0.0.1:{await line_of(each)}" for each in (first, second)}
        assert {one.address for one in await registered(kv, "up", "up")} == addresses
        first.stdin.close()
        assert await end_of(first) == (0, "", "")
        (left,) = await registered(kv, "up")
        assert (left.tags, left.metadata, left.weight) == (("a", "b"), {"zone": "z"}, 2)
        second.send_signal(signal.SIGINT)
        assert (await end_of(second))[0] == -signal.SIGINT
        await registered(kv)


async def test_kvctl_run_keeps_a_draining_service_alive_until_a_second_sigterm(endpoint: str, kv: Client) -> None:
    async with kvctl(endpoint, *RUN, "--drain=1h", *ECHO) as run:
        await line_of(run)
        await registered(kv, "up")
        run.terminate()
        await registered(kv, "draining")
        run.stdin.write(b"still here\n")
        assert await line_of(run) == "still here"
        run.terminate()
        assert await end_of(run) == (143, "", "")
        await registered(kv)


@pytest.mark.parametrize(
    ("flag", "sent", "received"),
    [
        ("QUIT", signal.SIGQUIT, signal.SIGQUIT),
        ("usr1", signal.SIGTERM, signal.SIGUSR1),
        ("SIGUSR1", signal.SIGUSR1, signal.SIGUSR1),
    ],
)
async def test_kvctl_run_sends_the_stop_signal_after_the_drain(
    endpoint: str, kv: Client, flag: str, sent: int, received: int
):
    script = "ulimit -c 0; echo ready; exec cat"
    async with kvctl(endpoint, *RUN, "--drain=1h", f"--stop-signal={flag}", "--", "sh", "-c", script) as run:
        await line_of(run)
        await registered(kv, "up")
        run.send_signal(sent)
        await registered(kv, "draining")
        run.stdin.write(b"still here\n")
        assert await line_of(run) == "still here"
        run.terminate()
        assert (await end_of(run))[0] == 128 + received


async def test_kvctl_run_forwards_sigquit_without_stopping(endpoint: str, kv: Client) -> None:
    script = "import signal, sys; signal.signal(3, lambda *_: print('dump')); print('ready'); sys.stdin.read()"
    async with kvctl(endpoint, *RUN, "--drain=0s", "--", sys.executable, "-uSc", script) as run:
        await line_of(run)
        await registered(kv, "up")
        for _ in range(2):
            run.send_signal(signal.SIGQUIT)
            assert await line_of(run) == "dump"
        await registered(kv, "up")
        run.terminate()
        assert (await end_of(run))[0] == 143


async def test_kvctl_run_kills_a_program_that_ignores_sigterm_after_the_drain(endpoint: str, kv: Client) -> None:
    script = 'trap "" TERM; echo ready; sleep 200'
    async with kvctl(endpoint, *RUN, "--drain=50ms", "--kill-after=50ms", "--", "sh", "-c", script) as run:
        await line_of(run)
        await registered(kv, "up")
        run.terminate()
        assert await end_of(run) == (137, "", "")


async def test_kvctl_run_keeps_its_program_through_an_outage_and_a_revoked_lease(endpoint: str, kv: Client) -> None:
    async with FaultProxy(endpoint) as proxy:
        proxy.cut()
        async with kvctl(proxy.endpoint, *RUN, "--id=one", *ECHO) as run:
            await line_of(run)
            proxy.restore()
            await registered(kv, "up")
            await kv.revoke_lease((await kv.get("services/web/one")).lease_id)
            await registered(kv, "up")
            run.stdin.close()
            assert (await end_of(run))[0] == 0


async def test_kvctl_run_starts_its_program_before_the_endpoint_name_resolves(
    endpoint: str, kv: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, resolve = tmp_path / "started", socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: int, **options: int) -> list:
        if host == "store.invalid" and not started.exists():
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    script = f"touch {started}; while [ -e {started} ]; do sleep 0.05; done"
    words = ("run", "web", "--port=80", "--ttl=200", "--", "sh", "-c", script)
    running = asyncio.create_task(kvctl_here(endpoint.replace("127.0.0.1", "store.invalid"), *words))
    try:
        assert [one.address for one in await registered(kv, "up")] == ["127.0.0.1:80"]
    finally:
        started.unlink(missing_ok=True)
    assert (await running)[0] == 0


async def test_service_is_deregistered_when_its_http_health_check_fails_and_reregistered_on_recovery(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    health = tmp_path / "health"
    health.touch()
    check = ("--check=http://127.0.0.1:{port}/health", "--check-interval=300ms", "--check-failures=1")
    server = (sys.executable, "-m", "http.server", "{port}", "-b", "127.0.0.1", "-d", str(tmp_path))
    async with kvctl(endpoint, *RUN, *check, "--", *server) as run:
        await registered(kv, "up")
        health.unlink()
        await complaint(run, "--check failed: HTTP 404")
        await registered(kv)
        health.touch()
        await registered(kv, "up")


async def test_kvctl_register_deregisters_a_service_whose_tcp_health_check_fails(endpoint: str, kv: Client) -> None:
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        address = f"--address=127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with kvctl(endpoint, "register", "web", address, "--check=tcp", "--check-interval=100ms") as register:
            await registered(kv, "up")
            server.close()
            await registered(kv)
            register.terminate()
            assert (await end_of(register))[0] == 0


async def test_kvctl_register_deregisters_a_service_whose_health_check_command_hangs(
    endpoint: str, kv: Client, tmp_path: Path
) -> None:
    check = (f"--check=test ! -e {tmp_path}/hang || sleep 200", "--check-interval=600ms", "--check-timeout=200ms")
    async with kvctl(endpoint, "register", "web", "--address=127.0.0.1:1", "--check-failures=1", *check) as register:
        await registered(kv, "up")
        (tmp_path / "hang").touch()
        await complaint(register, "timed out after")
        await registered(kv)


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("run web --port=1 -- false", 1, ""),
        ("run web --port=1 -- notthere", 127, "cannot start 'notthere'"),
        ("run web --port=1 true", 128, "after --"),
        ("run web -- true", 128, "address is required"),
        ("run web --port=70000 -- true", 128, "up to 65535"),
        ("run web --port=1 --address=a:1 -- true", 128, "only the host"),
        ("run web --port=1 --check=localhost:1/health -- true", 128, "expected http://"),
        ("run web --port=1 --check-failures=0 -- true", 128, "check_failures"),
        ("run web --port=1 --stop-signal=KILL -- true", 128, "expected one of TERM"),
        ("register web --address=a --check=tcp", 128, "--address a has no port for --check tcp: add --port"),
        ("register web --port=1 --check=ftp://a/?token=t", 128, "--check ftp://a/?<secret>: expected"),
        ("register web --port=1 --meta=a", 128, "name=value"),
    ],
)
async def test_failed_kvctl_run_or_register_command_leaves_no_service_registration(
    endpoint: str, kv: Client, line: str, code: int, said: str
) -> None:
    ended, out, err = await kvctl_here(endpoint, *line.split())
    assert (ended, out, said in err) == (code, "", True), err
    await registered(kv)
