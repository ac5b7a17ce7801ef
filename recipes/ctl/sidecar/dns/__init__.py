"""``dns``: a name server for the registered services.

``zone`` maps names to records, ``responder`` turns queries into responses, and ``listener`` owns the sockets.

Start with ``zone.py``.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack

from kvserver.system.sd_notify import notify_ready
from recipes.client.client import Client
from recipes.ctl.console.options import parse_listen
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.dns.listener import listening
from recipes.ctl.sidecar.resolver import HostResolver
from recipes.ctl.sidecar.serving import require, until_stopped, when_reachable
from recipes.ctl.sidecar.view import Changes, Selection, StableView
from recipes.discovery.keys import SERVICES

_DOMAIN = re.compile(r"(?=.{1,128}$)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")


def run(invocation: Invocation) -> None:
    """Serve DNS until interrupted."""
    require("dns", "dnspython", "dns")
    from recipes.ctl.sidecar.dns.responder import DnsResponder
    from recipes.ctl.sidecar.dns.zone import ServiceZone

    flags = invocation.flags
    invocation.expect_words(0, "dns takes no arguments: use --listen to set the address and --domain to set the domain")
    domain = flags.text("domain").strip(".").lower()
    if not _DOMAIN.fullmatch(domain):
        raise bad_args(f"--domain={flags.text('domain')}: expected a short name of letters, digits, hyphens and dots")
    ttl = flags.seconds("ttl")
    if not 0 <= ttl < 2**31 or ttl % 1:
        raise bad_args("--ttl: expected whole seconds, such as 5s, or 0s to disable caching")
    try:
        addresses = [parse_listen(text) for text in flags.texts("listen") or [""]]
    except ValueError:
        raise bad_args("--listen: expected addresses with ports, such as 127.0.0.1:8600,[::1]:8600") from None
    resolver = HostResolver(lambda: responder.forget_host_names())
    zone = ServiceZone(domain, int(ttl), resolver.addresses)
    responder: DnsResponder = DnsResponder(zone)

    def update(changes: Changes) -> None:
        responder.update(changes)
        hosts = zone.external_hosts()
        resolver.keep_only(hosts)
        resolver.follow(hosts)

    async def serve(client: Client) -> None:
        async with AsyncExitStack() as stack:
            stack.callback(resolver.close)
            places = []
            for host, port in addresses:
                try:
                    places.append(await stack.enter_async_context(listening(host, port, responder.answer)))
                except OSError as error:
                    raise CommandError(EXIT_ERROR, f"cannot listen on {host}:{port}: {error.strerror}") from None
            view = StableView(client, lambda changes, _: update(changes))
            stack.push_async_callback(view.close)
            update(await when_reachable(lambda: view.read(Selection(SERVICES, True))))
            invocation.line(f"Answering for *.service.{domain} at {', '.join(places)}")
            invocation.stdout.flush()
            notify_ready()
            await asyncio.Future()

    with invocation.background_log():
        connected(invocation, lambda client: until_stopped(serve(client)))
