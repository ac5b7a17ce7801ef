"""Server certificate expiry, for ``kvctl endpoint status`` and the console.

Every server presents one certificate in its handshake. kvserver reports its peer and CA certificates in its metrics.
The protocol has no field for this, and tools treat any entry in the ``errors`` of a status as a health failure.
"""

from __future__ import annotations

import re
import socket
import ssl
import sys
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from kvserver.security.expiry import DAYS_LEFT_METRIC, WARNING_DAYS, first_expiry
from recipes._runtime.loggers import get_logger
from recipes.client.embedded.sockets import connect as connect_to_embedded
from recipes.client.transport.endpoints import Endpoint
from recipes.client.transport.settings import EmbeddedEndpoint, SocketFile
from recipes.client.transport.tls import Tls

logger = get_logger(__name__)

METRICS_BYTES_MAX = 8 << 20
"""About twenty times the size of a member's metrics."""

_SAMPLE = re.compile(rf'^{DAYS_LEFT_METRIC}{{flag="([a-z-]+)"}} (-?\d+(?:\.\d+)?)$', re.MULTILINE)


def read_metrics(
    endpoint: Endpoint,
    tls: ssl.SSLContext | None,
    timeout: float,
    *,
    handshake_only: bool = False,
    path: str = "/metrics",
) -> tuple[bytes | None, str]:
    """Return a server's DER certificate and its metrics, or another page, each if available. Blocking."""
    connection = (
        HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout, context=tls or Tls().context())
        if endpoint.tls
        else HTTPConnection(endpoint.host, endpoint.port, timeout=timeout)
    )
    shown = None
    text = ""
    try:
        with closing(connection):
            if isinstance(endpoint, SocketFile):
                _connect_to_file(connection, endpoint, tls, timeout)
            elif isinstance(endpoint, EmbeddedEndpoint):
                connection.sock = connect_to_embedded(endpoint.data_dir)
                connection.sock.settimeout(timeout)
            else:
                connection.connect()
            sock = connection.sock
            shown = sock.getpeercert(binary_form=True) if isinstance(sock, ssl.SSLSocket) else None
            if not handshake_only:
                connection.request("GET", path)
                with connection.getresponse() as response:
                    text = response.read(METRICS_BYTES_MAX).decode("utf-8", "replace") if response.status == 200 else ""
    except (OSError, HTTPException) as error:
        # Only log the failure, because an HTTP request is expected to fail on a port or a proxy that serves only gRPC.
        logger.debug("could not read the certificate expiry of %s: %s", endpoint, error)
    return shown, text


def _connect_to_file(
    connection: HTTPConnection, endpoint: SocketFile, tls: ssl.SSLContext | None, timeout: float
) -> None:
    if sys.platform == "win32":
        raise OSError("Unix sockets are not available on Windows")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(timeout)
    connection.sock.connect(endpoint.path)
    if endpoint.tls:
        connection.sock = (tls or Tls().context()).wrap_socket(connection.sock, server_hostname=endpoint.host)


def days_left(shown: bytes | None, metrics: str) -> dict[str, float]:
    """Return the days left, by flag, for certificates that expire soon, given the result of :func:`read_metrics`."""
    found = []
    if shown and (expiry := first_expiry(ssl.DER_cert_to_PEM_cert(shown).encode())):
        found.append(("cert-file", expiry.days_left(time.time())))
    found += [(flag, float(days)) for flag, days in _SAMPLE.findall(metrics)]
    return {flag: days for flag, days in found if days < WARNING_DAYS}
