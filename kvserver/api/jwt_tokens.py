"""JSON Web Tokens (RFC 7519) for ``--auth-token=jwt,...``.

A token contains the user name and the auth revision at which it was issued. As in etcd, it is valid only at that
revision, so clients log in again after any change to a user or role. In return, members store no tokens.

A token is accepted only if it uses the configured algorithm, verifies with a key of the matching type, and expires.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from kvserver.auth.store import Identity
from kvserver.config.flag_parsing import parse_duration
from kvserver.errors import Code, KvError, StartupError
from kvserver.system.bounded_input import read_file

METHODS = {
    **{f"{family}{bits}": kind for family, kind in (("RS", "rsa"), ("PS", "rsa")) for bits in (256, 384, 512)},
    **{f"HS{bits}": "hmac" for bits in (256, 384, 512)},
    "ES256": "secp256r1",
    "ES384": "secp384r1",
    "ES512": "secp521r1",
    "EdDSA": "ed25519",
}
"""The key type required by each signing method."""

TTL_SECONDS = 300.0
"""The default token lifetime, as in etcd; the ``ttl`` option overrides it."""


class VerifyOnlyError(KvError):
    """This member has only a public key, so it cannot issue tokens."""

    code = Code.UNKNOWN
    message = "auth: token signing attempted with verify-only key"


class SignedTokens:
    """Issues and verifies JWTs. ``signing_key`` is None on a member that only verifies."""

    def __init__(self, method: str, signing_key: Any, verifying_key: Any, ttl_seconds: float) -> None:
        self._method = method
        self._signing_key = signing_key
        self._verifying_key = verifying_key
        self._ttl_seconds = ttl_seconds

    @classmethod
    def configured(cls, text: str) -> SignedTokens | None:
        """Parse ``--auth-token``; return None for simple tokens.

        Raises:
            StartupError: an option or key file is invalid; the message names it and gives the reason.
        """
        kind, *words = text.split(",")
        if kind != "jwt":
            return None
        options = dict(word.partition("=")[::2] for word in words)
        unknown = options.keys() - {"sign-method", "pub-key", "priv-key", "ttl"}
        if unknown or len(options) != len(words):
            wrong = ", ".join(sorted(unknown)) or "an option is given twice"
            raise _option_error(
                f"{wrong}; the options are sign-method=, pub-key=, priv-key= and ttl=, each at most once"
            )
        method = options.get("sign-method", "")
        if method not in METHODS:
            raise _option_error(f"sign-method={method} is not one of {', '.join(METHODS)}")
        try:
            ttl_seconds = parse_duration(options["ttl"]) if options.get("ttl") else TTL_SECONDS
        except ValueError as error:
            raise _option_error(f"ttl={options['ttl']}: {error}") from None
        if ttl_seconds < 1:
            raise _option_error(f"ttl={options['ttl']}: must be at least one second")
        private, public = _read(options, "priv-key"), _read(options, "pub-key")
        signing, verifying = _keys(METHODS[method], private, public)
        return cls(method, signing, verifying, ttl_seconds)

    def read(self, token: bytes) -> tuple[Identity, float] | None:
        """Verify a token; return its identity and remaining lifetime in seconds, or None if it is invalid."""
        # The import is lazy, because a server that uses simple tokens does not need PyJWT.
        import jwt

        try:
            claims = jwt.decode(
                token, self._verifying_key, algorithms=[self._method], options={"require": ["exp"], "verify_aud": False}
            )
        except jwt.PyJWTError:
            return None
        user, revision = claims.get("username"), claims.get("revision")
        if not isinstance(user, str) or not isinstance(revision, (int, float)) or revision < 1:
            return None
        return Identity(user, int(revision)), float(claims["exp"]) - time.time()

    def sign(self, user: str, revision: int) -> str:
        """Issue a token.

        Raises:
            VerifyOnlyError: there is no signing key.
        """
        import jwt

        if self._signing_key is None:
            raise VerifyOnlyError
        claims = {"username": user, "revision": revision, "exp": int(time.time() + self._ttl_seconds)}
        token: str = jwt.encode(claims, self._signing_key, algorithm=self._method)
        return token


def _option_error(reason: str) -> StartupError:
    return StartupError(f"--auth-token=jwt: {reason}")


def _read(options: Mapping[str, str], name: str) -> bytes:
    path = options.get(name)
    if not path:
        return b""
    try:
        return read_file(path)
    except OSError as error:
        raise _option_error(f"{name}={path}: {error.strerror}") from error


def _keys(kind: str, private: bytes, public: bytes) -> tuple[Any, Any]:
    """Return the signing key and the verification key.

    Raises:
        StartupError: a key is missing or of the wrong type, or the keys do not match.
    """
    if kind == "hmac":
        if not private:
            raise _option_error("this sign-method needs priv-key=, a file with the secret")
        if b"-----BEGIN" in private:
            raise _option_error(
                "priv-key: this sign-method needs a shared secret, but the file contains a key or a certificate"
            )
        return private, private
    from cryptography.hazmat.primitives import serialization
    from cryptography.x509 import load_pem_x509_certificate

    signing: Any = None
    verifying: Any = None
    try:
        if private:
            signing = serialization.load_pem_private_key(private, None)
            verifying = signing.public_key()
        if public:
            given: Any = (
                load_pem_x509_certificate(public).public_key()
                if b"CERTIFICATE" in public
                else serialization.load_pem_public_key(public)
            )
            if verifying is not None and given != verifying:
                raise _option_error("priv-key and pub-key do not match")
            verifying = given
    except (TypeError, ValueError) as error:
        raise _option_error(f"cannot parse a key: {error}") from error
    if verifying is None:
        raise _option_error("set priv-key= to issue tokens, or pub-key= to accept tokens issued elsewhere")
    if _kind_of(verifying) != kind:
        raise _option_error(f"this sign-method needs a key of type {kind}, not {_kind_of(verifying)}")
    return signing, verifying


def _kind_of(key: Any) -> str:
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

    if isinstance(key, rsa.RSAPublicKey):
        return "rsa"
    if isinstance(key, ec.EllipticCurvePublicKey):
        return key.curve.name
    return "ed25519" if isinstance(key, ed25519.Ed25519PublicKey) else type(key).__name__
