"""Certificate revocation lists (CRLs).

A machine renews its certificates without an operator, so a cluster restored from saved CAs may not know the latest
ones. Their serial numbers therefore share a prefix, the *lineage*, and revoking one revokes all of them::

    marker:32 | hash of the machine's member id and key:64 | random:64
"""

from __future__ import annotations

import hashlib
import secrets

_MARKER = b"kvln"


def revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in a CRL file.

    Args:
        data: one DER list, or any number of PEM lists.

    Raises:
        ValueError: the data is in neither format.
    """
    from cryptography import x509  # takes a tenth of a second to load, and few nodes have such a list

    mark = b"-----BEGIN X509 CRL-----"
    if mark not in data:
        lists = [x509.load_der_x509_crl(data)]
    else:
        lists = [x509.load_pem_x509_crl(mark + one) for one in data.split(mark)[1:]]
    return frozenset(revoked.serial_number for one in lists for revoked in one)


def serial_in_lineage(member_id: int, public_key: str) -> int:
    """Return a new serial number for a certificate of a member's machine."""
    machine = hashlib.sha256(f"{member_id:x} {public_key}".encode()).digest()[:8]
    return int.from_bytes(_MARKER + machine + secrets.token_bytes(8))


def lineage_of(serial: int) -> int:
    """Return the prefix that a serial number shares with its renewals, or the number itself if it has no lineage."""
    return serial >> 64 << 64 if serial >> 128 == int.from_bytes(_MARKER) else serial
