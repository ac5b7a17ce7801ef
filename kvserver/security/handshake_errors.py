"""What the failure of a TLS handshake means, in words that say what to look at."""

from __future__ import annotations

import ssl

_SAME_NAME = "has the same name (subject) as its authority, which OpenSSL takes for self-signed: give it another name"

_MEANINGS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "no certificate was shown, and one is needed",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side wants a certificate",
    "TLSV1_ALERT_UNKNOWN_CA": (
        f"the other side does not know the authority of this side's certificate, or that certificate {_SAME_NAME}"
    ),
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side refuses this side's certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the other side says that this side's certificate has expired",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the other side refuses this side's certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the other side says that this side's certificate is for another purpose",
    "WRONG_VERSION_NUMBER": "the other side does not speak TLS",
    "UNSUPPORTED_PROTOCOL": "the other side speaks older versions of TLS only",
    "NO_SHARED_CIPHER": "the two sides have no cipher suite in common",
}

# OpenSSL's numbers for why a certificate is refused (X509_V_ERR_...)
_NOT_YET_VALID, _EXPIRED, _SELF_SIGNED, _OTHER_NAME, _OTHER_ADDRESS = 9, 10, 18, 62, 64
_UNKNOWN_AUTHORITY = frozenset((2, 7, _SELF_SIGNED, 19, 20, 21))

_REMEDIES = {
    _NOT_YET_VALID: "compare the clocks of the machines",
    _EXPIRED: "renew it, or its authority's if that is the one",
    _SELF_SIGNED: f"it is that, or it {_SAME_NAME}",
    _OTHER_NAME: "use a name that it is for, or issue it for this one too",
    _OTHER_ADDRESS: "use a name that it is for, or issue it for this address too",
}


def is_authority_unknown(error: OSError) -> bool:
    """Return whether a handshake failed because nobody whom this side trusts has signed the other's certificate."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _UNKNOWN_AUTHORITY


def meaning_of(error: OSError) -> str:
    """Return why a handshake failed, with OpenSSL's own name of it.

    >>> meaning_of(ConnectionResetError("connection reset"))
    'connection reset'
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        refusal = f"the certificate of the other side is refused: {error.verify_message.removesuffix('.')}"
        return f"{refusal}; {_REMEDIES[error.verify_code]}" if error.verify_code in _REMEDIES else refusal
    reason = getattr(error, "reason", None)
    if isinstance(error, ssl.SSLError) and reason in _MEANINGS:
        return f"{_MEANINGS[reason]} ({reason})"
    return str(error) or type(error).__name__
