"""``console``: serves the web console."""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import ssl
import sys
import threading
import webbrowser
from contextlib import suppress
from dataclasses import replace

from kvserver.system.bounded_input import read_file
from kvserver.system.processes import on_stop_signals, run_server_loop
from recipes.ctl.console.options import Options, parse_listen
from recipes.ctl.console.server import Console
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.settings import http_tls_context
from recipes.ctl.inventory.alerts.connection import ClusterAccess


def run(invocation: Invocation) -> None:
    """Serve the console until Ctrl-C."""
    invocation.expect_words(0, "console takes no arguments: use --listen to set the address")
    invocation.read_environment()
    flags = invocation.flags
    host, port = listen_address(invocation)
    connection = connection_of(invocation)
    connection = replace(connection, must_sign_in=flags.on("sign-in") and connection.user is None)
    cert_file = flags.text("cert-file")
    key_file = flags.text("key-file")
    _check_certificate(cert_file, key_file)
    options = Options(
        host,
        port,
        read_only=flags.on("read-only"),
        allow_writes=flags.on("allow-writes"),
        names=tuple(flags.texts("allow-host")),
        cert_file=cert_file,
        key_file=key_file,
        token="" if flags.on("public") else secrets.token_urlsafe(32),
    )
    if not (options.is_local or cert_file):
        invocation.eprint(
            "This console is exposed to other machines without encryption, so passwords are sent in plain text: "
            "set --cert-file and --key-file, or put it behind a TLS proxy"
        )
    try:
        with invocation.background_log():
            run_server_loop(_serve(invocation, connection, options))
    except OSError as error:
        raise cannot_listen(host, port, error) from None


def listen_address(invocation: Invocation) -> tuple[str, int]:
    """Return the host and port from ``--listen``."""
    text = invocation.flags.text("listen")
    try:
        return parse_listen(text)
    except ValueError as error:
        raise bad_args(f"--listen={text}: {error}") from None


def cannot_listen(host: str, port: int, error: OSError) -> CommandError:
    """Return the error for an address that cannot be bound."""
    text = f"cannot listen on {host}:{port}: {error.strerror or error}; --listen={host}:0 picks a free port"
    return CommandError(EXIT_ERROR, text)


def connection_of(invocation: Invocation) -> ClusterAccess:
    """Return the cluster connection settings from the flags."""
    settings = invocation.settings()
    endpoints = settings.valid_endpoints()
    config = settings.channel_config(endpoints)
    return ClusterAccess(
        tuple(endpoints),
        timeout=config.timeout_seconds,
        dial_timeout=config.dial_timeout_seconds,
        tls=settings.tls,
        http_tls=http_tls_context(invocation.flags),
        user=config.user,
        password=config.password,
        base=config,
    )


def _check_certificate(cert_file: str, key_file: str) -> None:
    """Validate the HTTPS certificate at startup, before a browser connects."""
    if bool(cert_file) != bool(key_file):
        raise bad_args("--cert-file and --key-file must be set together")
    if not cert_file:
        return

    def no_passphrase() -> str:
        raise bad_args(
            f"--key-file={key_file}: the key is encrypted; use an unencrypted key readable only by this user"
        )

    try:
        for name in (cert_file, key_file):
            read_file(name)
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert_file, key_file, no_passphrase)
    except ssl.SSLError as error:
        reason = f"no certificate matches --key-file={key_file} ({error.reason})"
        raise bad_args(f"--cert-file={cert_file}: {reason}") from None
    except OSError as error:
        raise bad_args(f"{error.filename}: {(error.strerror or str(error)).lower()}") from None


async def _serve(invocation: Invocation, connection: ClusterAccess, options: Options) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    on_stop_signals(lambda _: stop.set(), sigquit=True)
    async with await _started(connection, options, is_fixed="listen" in invocation.flags.given) as console:
        if invocation.flags.on("attached"):
            threading.Thread(target=_stop_at_eof, args=(invocation.stdin.fileno(), loop, stop), daemon=True).start()
        invocation.line(f"The console is at {console.url_with_token()} (press Ctrl-C to stop)")
        invocation.stdout.flush()
        if invocation.flags.on("open") and _has_display():
            await asyncio.to_thread(webbrowser.open, console.url_with_token(single_use=True))
        await stop.wait()


def _stop_at_eof(source: int, loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Set ``stop`` at end of input. Runs in a thread, because the Windows event loop cannot poll a pipe."""
    while os.read(source, 4096):
        pass
    # A RuntimeError means that the loop is already closed.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(stop.set)


async def _started(connection: ClusterAccess, options: Options, *, is_fixed: bool) -> Console:
    """Start the console. If the default port is in use and none was specified, fall back to a free port."""
    try:
        return await Console(connection, options).start()
    except OSError as error:
        if is_fixed or error.errno != errno.EADDRINUSE:
            raise
        return await Console(connection, replace(options, port=0)).start()


def _has_display() -> bool:
    """Return whether this is an interactive graphical session. Without a display, a text browser would open."""
    on_screen = sys.platform != "linux" or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))
    return on_screen and sys.stdout.isatty()
