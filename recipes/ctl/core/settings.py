"""Builds a client from the flags: endpoints, TLS and credentials. Error messages match etcdctl's."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Protocol

from kvserver.system.bounded_input import read_file
from kvserver.system.input_files import bounded_path
from recipes._base.environment import split_endpoints, split_user
from recipes.ctl.core.exit_codes import EXIT_BAD_CONNECTION, EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.flags import FlagSet
from recipes.ctl.core.transport import MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX, Client, Credentials

if TYPE_CHECKING:
    import ssl

PASSPHRASE_BYTES_MAX = 1023
"""The size of OpenSSL's passphrase buffer."""


class ClientContext(Protocol):
    """The part of an invocation that is needed to build a client: flags, prompts and warnings."""

    @property
    def flags(self) -> FlagSet:
        """The flags of the command."""
        ...

    def ask_password(self, prompt: str) -> str:
        """Prompt for a password."""
        ...

    def eprint(self, text: str) -> None:
        """Print a line to standard error."""
        ...


def make_client(caller: ClientContext, endpoints: list[str] | None = None) -> Client:
    """Create the client without connecting.

    Args:
        caller: Provides the flags and prompts.
        endpoints: Overrides ``--endpoints``.

    Raises:
        CommandError: A setting is invalid.
    """
    flags = caller.flags
    if flags.text("discovery-srv"):
        raise CommandError(EXIT_ERROR, "discovery by DNS is not supported: list the servers with --endpoints")
    if endpoints is None:
        endpoints = endpoints_of(flags)
    tls = tls_context(flags)
    credentials = credentials_of(caller)
    if not endpoints:
        raise CommandError(EXIT_BAD_CONNECTION, "etcdclient: no available endpoints")
    return Client(
        endpoints,
        tls=tls,
        credentials=credentials,
        dial_timeout=flags.seconds("dial-timeout"),
        keepalive_seconds=flags.seconds("keepalive-time"),
        keepalive_timeout_seconds=flags.seconds("keepalive-timeout"),
        warn=caller.eprint,
        token=flags.text("auth-jwt-token"),
        request_bytes_max=request_bytes_max(flags),
        response_bytes_max=flags.number("max-recv-bytes") or MESSAGE_BYTES_MAX,
    )


def endpoints_of(flags: FlagSet) -> list[str]:
    """Return the addresses in ``--endpoints``.

    Raises:
        CommandError: An endpoint has no host.
    """
    try:
        return split_endpoints(",".join(flags.texts("endpoints")))
    except ValueError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None


def request_bytes_max(flags: FlagSet) -> int:
    """Return the maximum request size."""
    return flags.number("max-request-bytes") or REQUEST_BYTES_MAX


def tls_context(flags: FlagSet) -> ssl.SSLContext | None:
    """Return the TLS context from the flags, or None if TLS is off.

    Raises:
        CommandError: A certificate or key file is unreadable or invalid.
    """
    for name in ("cert", "key", "cacert"):
        if not flags.text(name) and name in flags.given:
            raise bad_args(f"empty string is passed to --{name} option")
    cert, key, cacert = flags.text("cert"), flags.text("key"), flags.text("cacert")
    if not (cert or key or cacert) and flags.on("insecure-transport"):
        return None
    from recipes.client.tls import ReloadingContext, offer_http2

    if bool(cert) != bool(key):
        raise bad_args(f"KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")
    passphrases: list[str | bytes] = []
    is_first = True

    def load() -> ssl.SSLContext:
        try:
            return _load_context(flags, passphrases, may_ask=is_first)
        except CommandError as error:
            if is_first:
                raise
            raise ValueError(str(error)) from None

    context = ReloadingContext(load, (cert, key, cacert))
    is_first = False
    return offer_http2(context)


def _load_context(flags: FlagSet, passphrases: list[str | bytes], *, may_ask: bool) -> ssl.SSLContext:
    import ssl

    from recipes.client.tls import verify_like_go

    cert, key, cacert = flags.text("cert"), flags.text("key"), flags.text("cacert")
    context = ssl.create_default_context()
    try:
        if cacert:
            # Empty data, as from a file that is being rewritten, would select the system CAs.
            context = ssl.create_default_context(cadata=read_file(cacert).decode("ascii", "replace") or "\n")
        if cert:
            _load_pair(context, cert, key, passphrases, may_ask=may_ask)
    except ssl.SSLError:
        raise bad_args("tls: failed to find any PEM data in certificate input") from None
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise bad_args(f"open {error.filename}: {reason}") from None
    verify_like_go(context)
    if flags.on("insecure-skip-tls-verify"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def _load_pair(context: ssl.SSLContext, cert: str, key: str, passphrases: list[str | bytes], *, may_ask: bool) -> None:
    """Load the client certificate. The key's passphrase is prompted for on a terminal, or read from a pipe.

    It is cached in ``passphrases``, because a renewed key is loaded in the background, where no prompt is possible.
    """
    import ssl

    was_asked = False

    def passphrase() -> str | bytes:
        nonlocal was_asked
        was_asked = True
        if may_ask:
            passphrases.append(ask())
        return passphrases[0] if passphrases else b""

    def ask() -> str | bytes:
        if _has_terminal():
            from getpass import getpass

            return getpass("Enter PEM pass phrase:")
        if sys.stdin is not None and (piped := sys.stdin.buffer.readline(PASSPHRASE_BYTES_MAX)):
            return piped.removesuffix(b"\n")
        raise bad_args(
            f"--key={key}: the key is encrypted, and there is no terminal to ask for its passphrase; "
            "use an unencrypted key readable only by this user"
        )

    try:
        with bounded_path(cert) as cert_path, bounded_path(key) as key_path:
            context.load_cert_chain(cert_path, key_path, passphrase)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise bad_args("tls: private key does not match public key") from None
        if was_asked:
            raise bad_args(f"--key={key}: the key is encrypted, and the passphrase is incorrect") from None
        raise


def _has_terminal() -> bool:
    """Return whether a terminal is available for prompts, even if standard input is a pipe."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return os.isatty(0)
    return True


def http_tls_context(flags: FlagSet) -> ssl.SSLContext | None:
    """Return :func:`tls_context` for a server's HTTP endpoints, such as ``/metrics``."""
    context = tls_context(flags)
    if context is not None:
        context.set_alpn_protocols(["http/1.1"])
    return context


def credentials_of(caller: ClientContext, whose: str = "") -> Credentials | None:
    """Return the credentials, prompting for the password if necessary. Return None if no user is set.

    Args:
        caller: Provides the flags and prompts.
        whose: The flag prefix: ``dest-`` for a mirror's destination.
    """
    user, password = caller.flags.text(f"{whose}user"), caller.flags.text(f"{whose}password")
    if not user:
        return None
    name, known = split_user(user, password)
    prompt = "Destination Password: " if whose else "Password: "
    return Credentials(name, caller.ask_password(prompt) if known is None else known)
