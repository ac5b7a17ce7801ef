"""``run`` and ``register``: register a service instance on behalf of an unmodified program.

The program never depends on the cluster: it starts and runs during an outage, and is registered afterwards.
"""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial

from kvserver.system.host_port import PORT_MAX, join_host_port
from recipes._runtime.instance import Status
from recipes._runtime.lifecycle import first_of
from recipes.client.client import Client
from recipes.ctl.core.arguments import pairs_of, seconds_of, split_program
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import ProgramExit
from recipes.ctl.process.command import supervised
from recipes.ctl.process.supervisor import ProgramSupervisor
from recipes.ctl.sidecar.health_checks import external_check
from recipes.ctl.sidecar.readiness import notify
from recipes.discovery.health_check import Check
from recipes.discovery.network_check import CHECK_SHARE_MAX, Probe
from recipes.discovery.own_address import (
    ADDRESS_POLL_SECONDS,
    LOOPBACK,
    confirmed_host,
    is_bare_host,
    next_host,
    wait_for_own_host,
)
from recipes.discovery.registration import Registration
from recipes.discovery.registry import Registry
from recipes.formats import format_of


def run(invocation: Invocation) -> None:
    """Run a program and keep it registered until it exits."""
    names, program = split_program(invocation)
    if len(names) != 1 or not program:
        raise bad_args("run takes a service and, after --, a program: kvctl run web --port 8080 -- ./server")
    address, environ = _address(invocation)
    drain = seconds_of(invocation, "drain")
    kill_after = seconds_of(invocation, "kill-after")
    words = [_with_port(word, environ) for word in program]

    async def serve(client: Client, programs: ProgramSupervisor) -> ProgramExit:
        async with aclosing(_Registrar(invocation, client, programs, address, environ)) as registrar:
            notify(invocation.environ, "starting")
            child = await programs.start(words, environ=environ, kill_after=kill_after)
            ready = partial(notify, invocation.environ, "ready")
            await first_of(registrar.run(ready), child.gone.wait(), programs.stopping.wait())
            # After Ctrl-C there is no drain, because the program has already received SIGINT.
            if programs.stop_signal != signal.SIGINT:
                if not child.gone.is_set():
                    await first_of(child.gone.wait(), registrar.drain(drain))
                child.stop()
        return await child.wait()

    supervised(invocation, serve, drains=True).propagate()


def register(invocation: Invocation) -> None:
    """Keep an external instance registered until interrupted."""
    invocation.expect_words(1, "register takes one service: kvctl register db --address 10.0.0.5:5432 --check tcp")
    if "port" in invocation.flags.given and not invocation.flags.number("port"):
        raise bad_args("--port 0: specify the port that the instance listens on")
    address, environ = _address(invocation)
    drain = seconds_of(invocation, "drain")

    async def keep(client: Client, programs: ProgramSupervisor) -> None:
        async with aclosing(_Registrar(invocation, client, programs, address, environ)) as registrar:
            await first_of(registrar.run(), programs.stopping.wait())
            if programs.stop_signal != signal.SIGINT:
                await registrar.drain(drain)

    supervised(invocation, keep)


class _Registrar:
    """Keeps an instance registered. Without an address, it first waits until the local address is known.

    Raises:
        CommandError: A flag is invalid.
    """

    def __init__(
        self,
        invocation: Invocation,
        client: Client,
        programs: ProgramSupervisor,
        address: str,
        environ: Mapping[str, str],
    ) -> None:
        self._invocation = invocation
        self._client = client
        self._port = None if address else environ["PORT"]
        self._probe_at = partial(_probe, invocation, programs, environ=environ)
        # Create the registration now, so that invalid flags fail before the program starts.
        self._registration = self._registration_at(address or f"{LOOPBACK}:{self._port}")

    def _registration_at(self, address: str) -> Registration:
        self._probe = self._probe_at(address)
        return _registration(self._invocation, self._client, address, None if self._probe is None else self._check)

    async def _check(self) -> bool:
        return self._probe is None or await self._probe.verify()

    async def run(self, on_registered: Callable[[], None] = lambda: None) -> None:
        """Register, and wait until cancelled; the registration lasts until :meth:`aclose`."""
        if self._port is None:
            await self._keep_registered(on_registered)
            return
        host = await confirmed_host(self._client, partial(_own_host, self._invocation))
        await self._registration.close()
        self._registration = self._registration_at(join_host_port(host, self._port))
        await first_of(self._keep_registered(on_registered), self._follow_address(host, self._port))

    async def _keep_registered(self, on_registered: Callable[[], None]) -> None:
        await self._registration.open()
        await self._registration.registered()
        on_registered()
        await asyncio.Future()

    async def _follow_address(self, host: str, port: str) -> None:
        """Update the record and the check whenever the detected address changes. The ID and the status stay."""
        first = host
        while True:
            host = await next_host(self._client, host, first)
            address = join_host_port(host, port)
            self._probe = self._probe_at(address)
            # Ignore a timeout. The update waits until the record is stored, which does not happen while the instance is
            # unhealthy. The new address will be registered once the health check passes.
            with suppress(TimeoutError):
                await self._registration.update(address=address, timeout=ADDRESS_POLL_SECONDS)

    async def drain(self, seconds: float) -> None:
        """Mark the instance as draining, and wait for callers to notice."""
        # Drain if the instance has been registered, or if it merely has a session. With a session, the first put may be
        # in flight, and callers can see the record before the put's response arrives.
        if self._registration.registrations > 0 or self._registration.session is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._registration.update(status=Status.DRAINING)
                    await asyncio.Future()

    async def aclose(self) -> None:
        """Deregister."""
        await self._registration.close()


def _probe(
    invocation: Invocation, programs: ProgramSupervisor, address: str, environ: Mapping[str, str]
) -> Probe | None:
    """Return the health check of the flags, if they have one."""
    text = _with_port(invocation.flags.text("check"), environ)
    if not text:
        return None
    interval = seconds_of(invocation, "check-interval", zero=False)
    seconds = min(seconds_of(invocation, "check-timeout", zero=False), interval * CHECK_SHARE_MAX)
    return external_check(text, address, seconds, programs, environ)


def _registration(invocation: Invocation, client: Client, address: str, check: Check | None) -> Registration:
    """Return an unopened registration built from the flags."""
    flags = invocation.flags
    interval = seconds_of(invocation, "check-interval", zero=False)
    try:
        weight = float(flags.text("weight"))
    except ValueError:
        raise bad_args(f"--weight {flags.text('weight')}: expected a positive number") from None
    return Registry(client, format=format_of(flags.text("format"))).register(  # type: ignore[arg-type]
        invocation.words[0],
        address,
        instance_id=flags.text("id") or None,
        metadata=pairs_of(invocation, "meta"),
        weight=weight,
        tags=flags.texts("tag"),
        version=flags.text("version"),
        ttl=flags.number("ttl"),
        check=check,
        check_interval=interval,
        check_failures=flags.number("check-failures"),
        wait=False,
    )


def _with_port(text: str, environ: Mapping[str, str]) -> str:
    return text.replace("{port}", environ["PORT"]) if environ else text


def _address(invocation: Invocation) -> tuple[str, dict[str, str]]:
    """Return the address to register (empty to auto-detect) and, with ``--port``, the ``PORT`` variable."""
    host = invocation.flags.text("address")
    port = invocation.flags.number("port")
    if "port" not in invocation.flags.given:
        if not host:
            raise bad_args("an address is required: use --port 8080 for this machine, or --address 10.0.0.5:8080")
        return host, {}
    if not 0 <= port <= PORT_MAX:
        raise bad_args(f"--port {port}: expected a port up to {PORT_MAX}, or 0 to pick a free one")
    if not is_bare_host(host):
        raise bad_args(f"--address {host}: with --port, specify only the host")
    if not port:
        with socket.socket() as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
    return join_host_port(host.strip("[]"), str(port)) if host else "", {"PORT": str(port)}


async def _own_host(invocation: Invocation) -> str:
    """Return the local IP address used to reach the cluster."""
    host = await wait_for_own_host(invocation.settings().channel_config().endpoints)
    if host == LOOPBACK:
        invocation.eprint("registering 127.0.0.1, which other machines cannot reach; use --address to change it")
    return host
