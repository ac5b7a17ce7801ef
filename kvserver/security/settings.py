"""TLS settings for a node's client or peer side, and the names of TLS versions and cipher suites."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

VERSIONS = {"TLS1.2": "TLSv1_2", "TLS1.3": "TLSv1_3"}
"""Maps Go's version names, as used in etcd's flags, to those in ``ssl.TLSVersion``."""

CIPHERS = {
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256": "ECDHE-ECDSA-AES128-GCM-SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "ECDHE-ECDSA-AES256-GCM-SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-ECDSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256": "ECDHE-RSA-AES128-GCM-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384": "ECDHE-RSA-AES256-GCM-SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256": "ECDHE-RSA-CHACHA20-POLY1305",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA": "ECDHE-ECDSA-AES128-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA": "ECDHE-ECDSA-AES256-SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256": "ECDHE-ECDSA-AES128-SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA": "ECDHE-RSA-AES128-SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA": "ECDHE-RSA-AES256-SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256": "ECDHE-RSA-AES128-SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256": "AES128-GCM-SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384": "AES256-GCM-SHA384",
    "TLS_RSA_WITH_AES_128_CBC_SHA": "AES128-SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA": "AES256-SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256": "AES128-SHA256",
}
"""Maps Go's names of the selectable TLS 1.2 cipher suites, as used in etcd's flag, to OpenSSL's."""

CIPHERS_GONE = frozenset(
    (
        "TLS_RSA_WITH_RC4_128_SHA",
        "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
        "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
        "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
        "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    )
)
"""Cipher suites that etcd accepts but OpenSSL has dropped as insecure. They are ignored."""

CIPHERS_1_3 = frozenset(("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"))
"""The TLS 1.3 cipher suites. As in Go, they are always enabled; listing them has no effect."""


@dataclass(frozen=True, slots=True)
class Generated:
    """Parameters of a self-signed certificate that the node generates.

    Attributes:
        hosts: the host names and addresses to cover.
        years: the validity period.
    """

    hosts: tuple[str, ...]
    years: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSettings:
    """TLS settings for a node's client or peer side. Paths name PEM files; empty means unset.

    Attributes:
        flags: the prefix of the corresponding flags, for messages: ``""`` or ``"peer-"``.
        cert_file: the node's certificate, followed by any intermediates.
        key_file: the certificate's private key.
        generated: how the node generates these two files; None if the operator supplies them.
        trusted_ca_file: the trusted CAs. If set, a server requires a client certificate.
        client_cert_auth: authenticate a client as the user in its certificate's common name.
        crl_file: revocation lists, PEM or DER.
        crl_may_be_missing: allow a missing ``crl_file``, and load it once it appears.
        client_cert_file: the certificate for outgoing connections; defaults to ``cert_file``.
        client_key_file: the private key for ``client_cert_file``.
        checks_address: require a certificate with alternative names to match the peer's source address.
        allowed_common_names: the accepted common names; empty accepts any.
        allowed_host_names: a certificate must match one of these host names; empty accepts any.
        version_min: the minimum protocol version, such as ``"TLS1.2"``.
        version_max: the maximum protocol version; defaults to the newest available.
        cipher_suites: TLS 1.2 cipher suites, by Go's names; defaults to OpenSSL's choice.
    """

    flags: str = ""
    cert_file: str = ""
    key_file: str = ""
    generated: Generated | None = None
    trusted_ca_file: str = ""
    client_cert_auth: bool = False
    crl_file: str = ""
    crl_may_be_missing: bool = False
    client_cert_file: str = ""
    client_key_file: str = ""
    checks_address: bool = False
    allowed_common_names: tuple[str, ...] = ()
    allowed_host_names: tuple[str, ...] = ()
    version_min: str = "TLS1.2"
    version_max: str = ""
    cipher_suites: tuple[str, ...] = ()

    @property
    def files(self) -> tuple[str, ...]:
        """The paths of all configured files."""
        names = (
            self.cert_file,
            self.key_file,
            self.trusted_ca_file,
            self.crl_file,
            self.client_cert_file,
            self.client_key_file,
        )
        return tuple(name for name in names if name)


MEMBER_FILES = {
    "cert_file": "member.crt",
    "key_file": "member.key",
    "trusted_ca_file": "clients-ca.crt",
    "peer_cert_file": "member.crt",
    "peer_key_file": "member.key",
    "peer_trusted_ca_file": "members-ca.crt",
}
"""The files that ``kvserver cert`` writes for a member, by setting."""

CLIENTS_REVOKED, MEMBERS_REVOKED = "clients-ca.crl", "members-ca.crl"
"""The revocation lists that ``kvserver cert revoke`` adds to a member's folder."""

AUTHORITY = "authority/"
"""The prefix of the cluster's replicated settings that hold its CA certificates and revocation lists."""


def client_environment(folder: Path) -> dict[str, str]:
    """Return the variables that make etcdctl, kvctl and ``Client.from_env`` use a client's folder."""
    return {
        "ETCDCTL_CACERT": str(folder / "members-ca.crt"),
        "ETCDCTL_CERT": str(folder / "client.crt"),
        "ETCDCTL_KEY": str(folder / "client.key"),
    }


def shell_exports(variables: Mapping[str, str], unset: Iterable[str] = ()) -> str:
    """Return shell commands that export ``ETCDCTL_`` variables, and unset the ``KVCTL_`` ones that would override them.

    Args:
        variables: The values by name.
        unset: More variables to unset.
    """
    overriding = [name.replace("ETCDCTL_", "KVCTL_") for name in variables]
    exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
    return f"unset {' '.join((*overriding, *unset))}\n{exports}"
