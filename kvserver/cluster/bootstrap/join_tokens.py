"""Join tokens, and the proof that both ends of a connection know one.

A token reads ``kvjoin1.<time of creation>.<authority>.<secret>``. It never travels, and a cluster keeps only its
:class:`Verifier`, with which nobody can join. The construction is that of SCRAM (RFC 5802, section 3), without salt and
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
"""In the place of the authority: the token is older than its cluster."""

NO_AUTHORITY = "none"
"""In the place of the authority: the cluster that made the token signs no certificates."""

_FORM = re.compile(rf"kvjoin1\.([0-9]{{1,11}})\.({FOUNDING}|{NO_AUTHORITY}|[0-9a-f]{{64}})\.([0-9a-f]{{64}})")


@dataclass(frozen=True, slots=True)
class Verifier:
    """What the answering end keeps of a token."""

    created: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    @property
    def id(self) -> str:
        """The token's name in lists and logs."""
        return hashlib.sha256(self.stored_key).hexdigest()[:12]

    def accepts(self, proof: bytes, transcript: bytes) -> bool:
        """Return whether :meth:`JoinToken.proof` made this of the same token and transcript."""
        key = _xor(proof, _mac(self.stored_key, b"caller" + transcript))
        return hmac.compare_digest(hashlib.sha256(key).digest(), self.stored_key)

    def proof(self, transcript: bytes) -> bytes:
        """Return the proof of the end that answers."""
        return _mac(self.server_key, b"answerer" + transcript)

    def encode(self) -> str:
        """Return it as text."""
        return f"{self.created} {self.stored_key.hex()} {self.server_key.hex()}"

    @classmethod
    def decode(cls, text: str) -> Verifier:
        """Return what :meth:`encode` wrote; raises ``ValueError`` for anything else."""
        created, stored_key, server_key = text.split()
        return cls(int(created), bytes.fromhex(stored_key), bytes.fromhex(server_key))


@dataclass(frozen=True, slots=True)
class JoinToken:
    """The right to join a cluster.

    Attributes:
        created: seconds since 1970.
        authority: the fingerprint of the members' authority, :data:`FOUNDING` or :data:`NO_AUTHORITY`.
        secret: hexadecimal; a new one by default.
    """

    created: int
    authority: str = FOUNDING
    secret: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)

    @classmethod
    def read(cls, path: Path | str) -> JoinToken:
        """Return the token in a file.

        Raises:
            ConfigError: there is none; never quotes the file.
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

    def may_found(self, now: float) -> bool:
        """Return whether an empty cluster may be founded with it; a clock that is far behind does not prolong that."""
        return self.authority == FOUNDING and abs(now - self.created) < limits.JOIN_TOKEN_FOUNDING_SECONDS

    def fits(self, fingerprint: str) -> bool:
        """Return whether it names this authority, or none."""
        return self.authority in (FOUNDING, NO_AUTHORITY, fingerprint)

    def verifier(self) -> Verifier:
        """Return what a cluster keeps of it."""
        return Verifier(self.created, hashlib.sha256(self._key(b"client key")).digest(), self._key(b"server key"))

    def proof(self, transcript: bytes) -> bytes:
        """Return the proof of the end that calls."""
        return _xor(self._key(b"client key"), _mac(self.verifier().stored_key, b"caller" + transcript))

    def _key(self, purpose: bytes) -> bytes:
        return _mac(self.text().encode(), purpose)  # of the whole text: with another date it is another token


def _mac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=False))
