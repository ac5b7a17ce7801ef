"""Certificate expiry and its warning thresholds, shared by the node, ``kvctl`` and the console."""

from __future__ import annotations

import logging
import re
from typing import NamedTuple

log = logging.getLogger(__name__)

DAY_SECONDS = 86_400

WARNING_DAYS = 30
URGENT_DAYS = 7

DAYS_LEFT_METRIC = "kvserver_certificate_days_left"

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class Expiry(NamedTuple):
    """The expiry of one certificate.

    Attributes:
        at: a Unix timestamp.
        subject: the certificate's subject.
    """

    at: float
    subject: str

    def days_left(self, now: float) -> float:
        """Return the days from ``now`` until expiry; negative once expired."""
        return (self.at - now) / DAY_SECONDS


def first_expiry(pem: bytes, *, is_ca_bundle: bool = False) -> Expiry | None:
    """Return the earliest expiry among a file's certificates, or None if none can be parsed.

    Args:
        pem: the file's content.
        is_ca_bundle: the file is a CA bundle, not a chain, so only the latest certificate per subject counts.
    """
    # The import is lazy, because it takes a tenth of a second.
    from cryptography import x509

    found = []
    for block in _CERTIFICATE.findall(pem):
        try:
            certificate = x509.load_pem_x509_certificate(block)
            found.append(Expiry(certificate.not_valid_after_utc.timestamp(), certificate.subject.rfc4514_string()))
        except (ValueError, x509.InvalidVersion) as error:
            # OpenSSL accepts some certificates that the `cryptography` library cannot parse, so this is not fatal.
            log.warning("cannot parse a certificate, so its expiry is not monitored: %s", error)
    if is_ca_bundle:
        found = list({one.subject: one for one in sorted(found)}.values())
    return min(found, default=None)


def in_words(days_left: float) -> str:
    """Describe the time until expiry, as the end of a sentence.

    >>> in_words(12.7), in_words(1.5), in_words(0.01), in_words(-3)
    ('expires in 12 days', 'expires in 36 hours', 'expires within two hours', 'has expired')
    """
    if days_left >= 2:
        return f"expires in {int(days_left)} days"
    if days_left * 24 >= 2:
        return f"expires in {int(days_left * 24)} hours"
    return "expires within two hours" if days_left > 0 else "has expired"
