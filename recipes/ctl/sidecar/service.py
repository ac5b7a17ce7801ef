"""``run`` and ``register``: an instance of a service, registered on behalf of a program that knows nothing of that.

The program never depends on the servers: it starts and goes on without them, and is registered when they answer.
"""

from __future__ import annotations

import asyncio
import ipaddress
import signal
import socket
from collections.abc import Mapping
from contextlib import suppress

from recipes.client.client import Client
from recipes.client.endpoints import parse_endpoints
from recipes.ctl.core.arguments import pairs_of, seconds_of, split_program
from recipes.ctl.core.exits import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.process.child import ProgramExit
from recipes.ctl.process.command import supervised
from recipes.ctl.process.supervisor import Supervisor, first_of
from recipes.ctl.sidecar.checks import OutsideCheck
from recipes.formats import format_of
from recipes.instance import Status
from recipes.registration import Registration
from recipes.registry import Registry

PORT_MAX = 65535
CHECK_SHARE_MAX = 0.9
"""The share of the interval that a check may take: at the whole the recipe gives it up, and no reason is told."""


def run(invocation: Invocation) -> None:
    """Run a program, registered while it runs."""
    names, program = split_program(invocation)
    if len(names) != 1 or not program:
        raise bad_args("run takes a service and, after --, a program: kvctl run web --port 8080 -- ./server")
    address, environ = _address(invocation)
    drain, kill_after = seconds_of(invocation, "drain"), seconds_of(invocation, "kill-after")
    words = [_with_port(word, environ) for word in program]

    async def serve(client: Client, programs: Supervisor) -> ProgramExit:
        registration = _registration(invocation, client, programs, address, environ)
        try:
            child = await programs.start(words, environ=environ, kill_after=kill_after)
            await registration.open()
            await first_of(child.gone.wait(), programs.stopping.wait())
            if programs.stop_signal != signal.SIGINT:  # which the program has got already
                if _may_be_known(registration) and not child.gone.is_set():
                    await first_of(child.gone.wait(), _drain(registration, drain))
                child.stop()
        finally:
            await registration.close()
        return await child.wait()

    supervised(invocation, serve, drains=True).pass_on()


def register(invocation: Invocation) -> None:
    """Keep something registered that runs elsewhere, until a signal."""
    if len(invocation.words) != 1:
        raise bad_args("register takes one service: kvctl register db --address 10.0.0.5:5432 --check tcp")
    if "port" in invocation.flags.given and not invocation.flags.number("port"):
        raise bad_args("--port 0: give the port on which the instance listens")
    address, environ = _address(invocation)
    drain = seconds_of(invocation, "drain")

    async def keep(client: Client, programs: Supervisor) -> None:
        async with _registration(invocation, client, programs, address, environ) as registration:
            await programs.stopping.wait()
            if _may_be_known(registration) and programs.stop_signal != signal.SIGINT:
                await _drain(registration, drain)

    supervised(invocation, keep)


def _may_be_known(registration: Registration) -> bool:
    """Return whether callers may have seen the record; they can before the answer to its put is here."""
    return registration.registrations > 0 or registration.session is not None


async def _drain(registration: Registration, seconds: float) -> None:
    """Ask for no more calls, and give the callers time to hear of it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await registration.update(status=Status.DRAINING)
            await asyncio.Future()


def _registration(
    invocation: Invocation, client: Client, programs: Supervisor, address: str, environ: Mapping[str, str]
) -> Registration:
    """Return the registration that the flags describe, not yet open."""
    flags = invocation.flags
    interval = seconds_of(invocation, "check-interval", zero=False)
    check = None
    if text := _with_port(flags.text("check"), environ):
        seconds = min(seconds_of(invocation, "check-timeout", zero=False), interval * CHECK_SHARE_MAX)
        check = OutsideCheck(text, address, seconds, programs, environ).passes
    try:
        weight = float(flags.text("weight"))
    except ValueError:
        raise bad_args(f"--weight {flags.text('weight')}: give a number above 0") from None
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
    """Return the address to register, and the variable that tells the program its port if ``--port`` is given."""
    host, port = invocation.flags.text("address"), invocation.flags.number("port")
    if "port" not in invocation.flags.given:
        if not host:
            raise bad_args("say where the instance is: --port 8080 on this machine, or --address 10.0.0.5:8080")
        return host, {}
    if not 0 <= port <= PORT_MAX:
        raise bad_args(f"--port {port}: give a port up to {PORT_MAX}, or 0 for any free one")
    if host.count(":") == 1 or "]:" in host or "/" in host:
        raise bad_args(f"--address {host}: beside --port, give the host alone")
    if not port:
        with socket.socket() as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
    host = host.strip("[]") or _own_host(invocation)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}", {"PORT": str(port)}


def _own_host(invocation: Invocation) -> str:
    """Return the IP address from which this machine reaches the servers; loopback only if all are reached so."""
    invocation.read_environment()
    try:
        endpoints = parse_endpoints(invocation.flags.texts("endpoints"))
    except ValueError as error:
        raise bad_args(str(error)) from None
    failure = None
    for endpoint in endpoints:
        try:
            found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_DGRAM)
            family, kind, _, _, target = min(found, key=lambda one: one[0] != socket.AF_INET)
            with socket.socket(family, kind) as probe:
                probe.connect(target)  # chooses a route, and sends nothing
                host: str = probe.getsockname()[0]
        except OSError as error:
            failure = f"{endpoint}: {error}"
            continue
        if not ipaddress.ip_address(host).is_loopback:
            return host
    if failure is not None:
        raise bad_args(f"this machine's address is unknown without a route to the servers ({failure}): give --address")
    invocation.complain("registering 127.0.0.1, which only this machine can call; --address names another host")
    return "127.0.0.1"
