"""How long the certificates of a server last, for ``kvctl endpoint status`` and the console.

Every server shows one certificate in its handshake. Of the others, for members and of authorities, kvserver tells in
its metrics. The protocol has no place for it: tools take whatever stands among the errors of a status for an illness.
"""

from __future__ import annotations

import logging
import re
import ssl
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from kvserver.security.expiry import DAYS_LEFT_METRIC, WARNING_DAYS, first_expiry
from recipes.client.endpoints import Endpoint
from recipes.client.tls import Tls

logger = logging.getLogger("recipes.client.certificates")

METRICS_BYTES_MAX = 8 << 20
"""Some twenty times what a member has."""

_SAMPLE = re.compile(rf'^{DAYS_LEFT_METRIC}{{flag="([a-z-]+)"}} (-?\d+(?:\.\d+)?)$', re.MULTILINE)


def read_metrics(
    endpoint: Endpoint, tls: ssl.SSLContext | None, timeout: float, *, handshake_only: bool = False
) -> tuple[bytes | None, str]:
    """Return the certificate that a server shows, in DER form, and its metrics, as far as it tells. Blocks."""
    connection = (
        HTTPSConnection(endpoint.host, endpoint.port, timeout=timeout, context=tls or Tls().context())
        if endpoint.tls
        else HTTPConnection(endpoint.host, endpoint.port, timeout=timeout)
    )
    shown, text = None, ""
    try:
        with closing(connection):
            connection.connect()
            sock = connection.sock
            shown = sock.getpeercert(binary_form=True) if isinstance(sock, ssl.SSLSocket) else None
            if not handshake_only:
                connection.request("GET", "/metrics")
                with connection.getresponse() as response:
                    text = response.read(METRICS_BYTES_MAX).decode("utf-8", "replace") if response.status == 200 else ""
    except (OSError, HTTPException) as error:  # a port or a proxy for gRPC alone
        logger.debug("%s does not tell of its certificates: %s", endpoint, error)
    return shown, text


def days_left(shown: bytes | None, metrics: str) -> dict[str, float]:
    """Return the days left of the certificates that are worth a warning, by flag, from :func:`read_metrics`."""
    found = []
    if shown and (expiry := first_expiry(ssl.DER_cert_to_PEM_cert(shown).encode())):
        found.append(("cert-file", expiry.days_left(time.time())))
    found += [(flag, float(days)) for flag, days in _SAMPLE.findall(metrics)]
    return {flag: days for flag, days in found if days < WARNING_DAYS}
