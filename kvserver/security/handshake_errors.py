"""Translates TLS handshake failures into actionable messages."""

from __future__ import annotations

import ssl

_SAME_NAME = "has the same subject as its CA, which OpenSSL treats as self-signed: use a different name"

_DESCRIPTIONS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "a certificate is required, but the peer sent none",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the peer requires a client certificate",
    "TLSV1_ALERT_UNKNOWN_CA": (f"the peer does not trust the CA of our certificate, or the certificate {_SAME_NAME}"),
    "SSLV3_ALERT_BAD_CERTIFICATE": "the peer rejected our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "the peer reports that our certificate has expired",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the peer rejected our certificate",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "the peer reports that our certificate has the wrong key usage",
    "WRONG_VERSION_NUMBER": "the peer does not speak TLS",
    "UNSUPPORTED_PROTOCOL": "the peer supports only older TLS versions",
    "NO_SHARED_CIPHER": "the two sides have no cipher suite in common",
}

# OpenSSL's verification error codes (X509_V_ERR_...)
_NOT_YET_VALID, _EXPIRED, _SELF_SIGNED, _OTHER_NAME, _OTHER_ADDRESS = 9, 10, 18, 62, 64
_UNKNOWN_CA = frozenset((2, 7, _SELF_SIGNED, 19, 20, 21))

_REMEDIES = {
    _NOT_YET_VALID: "check the clocks of both machines",
    _EXPIRED: "renew it, or the CA certificate if that has expired",
    _SELF_SIGNED: f"either it is self-signed, or it {_SAME_NAME}",
    _OTHER_NAME: "connect with a name that it covers, or reissue it with this name",
    _OTHER_ADDRESS: "connect with a name that it covers, or reissue it with this address",
}


def is_unknown_ca(error: OSError) -> bool:
    """Return whether a handshake failed because no trusted CA signed the peer's certificate."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _UNKNOWN_CA


def describe_handshake_error(error: OSError) -> str:
    """Describe why a handshake failed, including OpenSSL's reason.

    >>> describe_handshake_error(ConnectionResetError("connection reset"))
    'connection reset'
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        refusal = f"the peer's certificate was rejected: {error.verify_message.removesuffix('.')}"
        return f"{refusal}; {_REMEDIES[error.verify_code]}" if error.verify_code in _REMEDIES else refusal
    reason = getattr(error, "reason", None)
    if isinstance(error, ssl.SSLError) and reason in _DESCRIPTIONS:
        return f"{_DESCRIPTIONS[reason]} ({reason})"
    return str(error) or type(error).__name__
