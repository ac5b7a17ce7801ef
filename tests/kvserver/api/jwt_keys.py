"""Key files for each signing method of JWTs."""

from __future__ import annotations

from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from kvserver.api.jwt_tokens import METHODS

SECRET = b"a secret that is long enough for every one of these methods, as they demand it"


def keys(directory: Path, method: str) -> tuple[Path, Path]:
    """Write a new pair of keys for a method."""
    private, public = directory / f"{method}.key", directory / f"{method}.pub"
    kind = METHODS[method]
    if kind == "hmac":
        private.write_bytes(SECRET)
        return private, private
    key = {
        "rsa": lambda: rsa.generate_private_key(65537, 2048),
        "ed25519": ed25519.Ed25519PrivateKey.generate,
        "secp256r1": lambda: ec.generate_private_key(ec.SECP256R1()),
        "secp384r1": lambda: ec.generate_private_key(ec.SECP384R1()),
        "secp521r1": lambda: ec.generate_private_key(ec.SECP521R1()),
    }[kind]()
    pem = serialization.Encoding.PEM
    private.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())  # type: ignore[attr-defined]
    )
    public.write_bytes(key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo))  # type: ignore[attr-defined]
    return private, public
