"""Join tokens and mutual authentication with them.

A token has the form ``kvjoin1.<creation time>.<CA fingerprint>.<secret>``. It is never transmitted. The cluster stores
only its :class:`Verifier`, which is not enough to join. The scheme is SCRAM (RFC 5802, section 3) without salt or
iterations, since the secret is 256 random bits.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from kvserver import limits
from kvserver.errors import ConfigError
from kvserver.system.bounded_input import read_file
from kvserver.system.textfile import decode_text

FOUNDING = "new"
"""Placeholder for the CA fingerprint: the token was created before its cluster."""

NO_AUTHORITY = "none"
"""Placeholder for the CA fingerprint: the cluster that created the token has no CA."""

_FORM = re.compile(rf"kvjoin1\.([0-9]{{1,11}})\.({FOUNDING}|{NO_AUTHORITY}|[0-9a-f]{{64}})\.([0-9a-f]{{64}})")


@dataclass(frozen=True, slots=True)
class Verifier:
    """The server-side verifier of a token."""

    created: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    @property
    def id(self) -> str:
        """The token's ID in listings and logs."""
        return hashlib.sha256(self.stored_key).hexdigest()[:12]

    def accepts(self, proof: bytes, transcript: bytes) -> bool:
        """Return whether ``proof`` is the :meth:`JoinToken.proof` of this token for this transcript."""
        key = _xor(proof, _mac(self.stored_key, b"caller" + transcript))
        return hmac.compare_digest(hashlib.sha256(key).digest(), self.stored_key)

    def proof(self, transcript: bytes) -> bytes:
        """Return the server's proof."""
        return _mac(self.server_key, b"answerer" + transcript)

    def encode(self) -> str:
        """Return the verifier as a string."""
        return f"{self.created} {self.stored_key.hex()} {self.server_key.hex()}"

    @classmethod
    def decode(cls, text: str) -> Verifier:
        """Decode the output of :meth:`encode`. Raises ``ValueError`` if it is malformed."""
        created, stored_key, server_key = text.split()
        return cls(int(created), bytes.fromhex(stored_key), bytes.fromhex(server_key))


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A secret that authorizes a machine to join a cluster.

    Attributes:
        created: The creation time as a Unix timestamp.
        authority: The fingerprint of the member CA, :data:`FOUNDING` or :data:`NO_AUTHORITY`.
        secret: The secret in hexadecimal. Random by default.
    """

    created: int
    authority: str = FOUNDING
    secret: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)

    @classmethod
    def read(cls, path: Path | str) -> JoinToken:
        """Read a token from a file.

        Raises:
            ConfigError: The file holds no valid token. The message never includes its contents.
        """
        try:
            text = decode_text(read_file(path)).strip()
        except (OSError, ValueError) as error:
            reason = (error.strerror or str(error)).lower() if isinstance(error, OSError) else error
            raise ConfigError(f"--token-file={path}: {reason}") from None
        found = _FORM.fullmatch(text)
        if found is None:
            raise ConfigError(
                f"--token-file={path}: the file {'holds no whole token' if text else 'is empty'}; expected the one "
                "line that 'kvserver token create' prints"
            )
        return cls(int(found[1]), found[2], found[3])

    def text(self) -> str:
        """Return the token with its secret."""
        return f"kvjoin1.{self.created}.{self.authority}.{self.secret}"

    def may_bootstrap(self, now: float) -> bool:
        """Return whether the token can bootstrap an empty cluster. A clock far behind does not extend the window."""
        return self.authority == FOUNDING and abs(now - self.created) < limits.JOIN_TOKEN_BOOTSTRAP_SECONDS

    def fits(self, fingerprint: str) -> bool:
        """Return whether the token pins this CA fingerprint, or pins none."""
        return self.authority in (FOUNDING, NO_AUTHORITY, fingerprint)

    def verifier(self) -> Verifier:
        """Return the verifier that the cluster stores."""
        return Verifier(self.created, hashlib.sha256(self._key(b"client key")).digest(), self._key(b"server key"))

    def proof(self, transcript: bytes) -> bytes:
        """Return the client's proof."""
        return _xor(self._key(b"client key"), _mac(self.verifier().stored_key, b"caller" + transcript))

    def _key(self, purpose: bytes) -> bytes:
        # The key is derived from the whole token, so a token with an altered creation time is not valid.
        return _mac(self.text().encode(), purpose)


def _mac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=False))
