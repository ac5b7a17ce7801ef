"""TLS as people configure it: paths of PEM files, as with ``etcdctl --cacert --cert --key``."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from os import PathLike
from typing import Any, Self

from kvserver.security.handshake_errors import describe_handshake_error, is_unknown_ca

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Tls:
    """How to reach servers over TLS. A client reads files that have changed again for its next connection.

    Attributes:
        ca: PEM file of the authorities that the servers' certificates are checked against; the system's when None.
        cert: PEM file of the client's own certificate, where the servers ask for one.
        key: PEM file of its key; None when ``cert`` holds both.
        server_name: The name that the servers' certificates have to show, if not the host of their address.

    ::

        Client("https://10.0.0.5:2379", tls=Tls(ca="ca.pem", cert="client.pem", key="client-key.pem"))
    """

    ca: str | PathLike[str] | None = None
    cert: str | PathLike[str] | None = None
    key: str | PathLike[str] | None = None
    server_name: str | None = None

    def context(self) -> ssl.SSLContext:
        """Read the files.

        Raises:
            ValueError: a file is missing or holds something else; the message names it.
        """
        if self.key is not None and self.cert is None:
            raise ValueError("Tls(key=...) needs cert=..., the certificate that the key belongs to")
        for what, path in (("ca", self.ca), ("cert", self.cert), ("key", self.key)):
            if path is not None and not os.path.isfile(path):
                raise ValueError(f"Tls({what}={str(path)!r}): there is no such file")
        try:
            context = accept_what_go_accepts(ssl.create_default_context(cafile=self.ca))
        except ssl.SSLError as error:
            raise ValueError(f"Tls(ca={str(self.ca)!r}): no certificates in PEM form ({error.reason})") from None
        if self.cert is not None:
            try:
                context.load_cert_chain(self.cert, self.key, password=_no_password)
            except ssl.SSLError as error:
                raise ValueError(
                    f"Tls(cert={str(self.cert)!r}, key={str(self.key)!r}): certificate and key do not load or do not "
                    f"belong together ({error.reason})"
                ) from None
        return context


def reloading_context(tls: Tls, *, verify: bool = True) -> ssl.SSLContext:
    """Return a context that follows the files of ``tls``; without ``verify`` it accepts any server.

    Raises:
        ValueError: as :meth:`Tls.context`.
    """
    ca, cert, key = (path and os.path.abspath(path) for path in (tls.ca, tls.cert, tls.key))  # daemons change directory

    def load() -> ssl.SSLContext:
        context = replace(tls, ca=ca, cert=cert, key=key).context()
        if not verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    return ReloadingContext(load, (ca, cert, key))


class ReloadingContext(ssl.SSLContext):
    """Makes each connection with a context that is loaded again whenever its files have changed.

    Files that do not load, as halfway through a renewal, leave the previous context in use. Of the settings made on
    this object only the ALPN protocols count: make all others in ``load``.

    Args:
        load: Reads the files. What it raises the first time is passed on.
        paths: The files; empty entries are skipped.
    """

    def __new__(cls, *_: object) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, load: Callable[[], ssl.SSLContext], paths: Iterable[str | PathLike[str] | None]) -> None:
        self._load = load
        named = [path for path in paths if path]
        self._paths = named if all(map(os.path.isfile, named)) else []  # a pipe can be read only once
        self._protocols: list[str] = []
        self._loaded = self._stamps(), load()  # one attribute, since several threads connect
        self.check_hostname = self._loaded[1].check_hostname  # for libraries that ask
        self.verify_mode = self._loaded[1].verify_mode

    def _stamps(self) -> list[tuple[int, int, int] | None]:
        return [_stamp(path) for path in self._paths]

    def _current(self) -> ssl.SSLContext:
        (loaded, context), stamps = self._loaded, self._stamps()
        if stamps != loaded:
            try:
                renewed = self._load()
            except (OSError, ValueError) as error:
                logger.warning("the changed TLS files do not load, so the previous ones stay in use: %s", error)
            else:
                context = renewed
                if self._protocols:
                    context.set_alpn_protocols(self._protocols)
            self._loaded = stamps, context
        return context

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        self._protocols = list(alpn_protocols)
        self._loaded[1].set_alpn_protocols(self._protocols)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self._current().wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self._current().wrap_bio(*args, **kwargs)


def _stamp(path: str | PathLike[str]) -> tuple[int, int, int] | None:
    """Return what changes with a file's content or permissions, or with the target of a link; None if it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, max(status.st_mtime_ns, status.st_ctime_ns), status.st_size


def accept_what_go_accepts(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return the context with the same checks in every version of Python, and as Go's programs make them.

    Python 3.13 refuses authorities without a key usage extension, which etcd's own tools and many a script have made
    for years. Earlier ones refuse an intermediate authority, or a server's own certificate, in the file of those that
    are trusted. Everything that keeps strangers out is checked all the same.
    """
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def offer_http2(context: ssl.SSLContext) -> ssl.SSLContext:
    """Return the context, which now offers HTTP/2 alone.

    Not for each connection: OpenSSL frees the former list, which a handshake on another thread may be copying.
    """
    context.set_alpn_protocols(["h2"])
    return context


def why_refused(error: ssl.SSLError, ca_setting: str) -> str:
    """Return why a handshake with a server failed, and what to do.

    Args:
        error: What OpenSSL raised.
        ca_setting: What the user names the file of authorities with, such as ``--cacert``.
    """
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE") or isinstance(error, ssl.SSLEOFError):
        return "it answered without TLS; if the server speaks no TLS, write http://"
    if is_unknown_ca(error):
        reason = describe_handshake_error(error)
        return f"{reason}; {ca_setting} names the file with the certificate that signed the server's"
    return describe_handshake_error(error)


def _no_password() -> str:
    """Asking on the terminal would hang a service."""
    raise ValueError("Tls(key=...): the key is encrypted; give one that is not, readable by the service alone")
