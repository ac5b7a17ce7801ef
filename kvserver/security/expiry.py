"""When certificates end, and from when on that is worth a word: the same for the node, ``kvctl`` and the console."""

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
    """The end of one certificate.

    Attributes:
        at: seconds since 1970.
        subject: whose certificate it is.
    """

    at: float
    subject: str

    def days_left(self, now: float) -> float:
        """Return the days from ``now`` to the end; negative after it."""
        return (self.at - now) / DAY_SECONDS


def first_expiry(pem: bytes, *, of_authorities: bool = False) -> Expiry | None:
    """Return the earliest end among the certificates of a file; None if none can be read.

    Args:
        pem: what the file holds.
        of_authorities: it is no chain, but a list of who is trusted: a renewed one stands in for its former self.
    """
    from cryptography import x509  # takes a tenth of a second to load

    found = []
    for block in _CERTIFICATE.findall(pem):
        try:
            certificate = x509.load_pem_x509_certificate(block)
            found.append(Expiry(certificate.not_valid_after_utc.timestamp(), certificate.subject.rfc4514_string()))
        except (ValueError, x509.InvalidVersion) as error:  # OpenSSL takes more than this library does
            log.warning("the end of a certificate cannot be read, so nothing will warn of it: %s", error)
    if of_authorities:
        found = list({one.subject: one for one in sorted(found)}.values())
    return min(found, default=None)


def in_words(days_left: float) -> str:
    """Return the end of a sentence about a certificate.

    >>> in_words(12.7), in_words(1.5), in_words(0.01), in_words(-3)
    ('expires in 12 days', 'expires in 36 hours', 'expires within two hours', 'has expired')
    """
    if days_left >= 2:
        return f"expires in {int(days_left)} days"
    if days_left * 24 >= 2:
        return f"expires in {int(days_left * 24)} hours"
    return "expires within two hours" if days_left > 0 else "has expired"
