"""Signed tokens: only those of the configured algorithm, key and time count, and genuine etcd's are among them."""

from __future__ import annotations

import time
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from kvserver.api.jwt_tokens import METHODS, SignedTokens, VerifyOnlyError
from kvserver.auth.store import Identity
from kvserver.errors import StartupError

pytestmark = pytest.mark.slow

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


def configured(text: str) -> SignedTokens:
    tokens = SignedTokens.configured(text)
    assert tokens is not None
    return tokens


@pytest.mark.parametrize("method", METHODS)
def test_jwt_signed_by_one_member_verifies_on_another(method: str, tmp_path: Path) -> None:
    private, public = keys(tmp_path, method)
    token = configured(f"jwt,sign-method={method},priv-key={private},ttl=1m").sign("ann", 7).encode()
    options = f"priv-key={private}" if private == public else f"pub-key={public}"
    reader = configured(f"jwt,sign-method={method},{options}")
    read = reader.read(token)
    assert read is not None
    assert read[0] == Identity("ann", 7)
    assert 50 < read[1] <= 60
    assert reader.read(token[:-5] + b"AAAAA") is None
    if private != public:
        with pytest.raises(VerifyOnlyError):
            reader.sign("ann", 7)


def test_jwt_with_invalid_claims_or_signature_is_rejected(tmp_path: Path) -> None:
    private, public = keys(tmp_path, "RS256")
    tokens = configured(f"jwt,sign-method=RS256,priv-key={private}")
    claims = {"username": "ann", "revision": 7, "exp": int(time.time()) + 60}
    key = private.read_bytes()
    assert tokens.read(jwt.encode(claims, key, "RS256").encode()) is not None
    for changed in ({"exp": None}, {"username": None}, {"username": 5}, {"revision": None}, {"revision": "7"}):
        wrong = {name: value for name, value in {**claims, **changed}.items() if value is not None}
        assert tokens.read(jwt.encode(wrong, key, "RS256").encode()) is None, changed
    assert tokens.read(jwt.encode({**claims, "exp": int(time.time()) - 5}, key, "RS256").encode()) is None
    # A token is rejected if it is unsigned, signed with another algorithm, or signed with the public key as an HMAC
    # secret.
    assert tokens.read(jwt.encode(claims, None, "none").encode()) is None  # type: ignore[arg-type]
    assert tokens.read(jwt.encode(claims, key, "RS512").encode()) is None
    header = jwt.utils.base64url_encode(b'{"alg":"HS256","typ":"JWT"}')
    body = jwt.encode(claims, key, "RS256").encode().split(b".")[1]
    signature = jwt.algorithms.HMACAlgorithm(jwt.algorithms.HMACAlgorithm.SHA256).sign(
        header + b"." + body, public.read_bytes()
    )
    assert tokens.read(b".".join((header, body, jwt.utils.base64url_encode(signature)))) is None
    assert tokens.read(b"nonsense") is None


def test_auth_token_simple_configures_no_jwt_signer() -> None:
    assert SignedTokens.configured("simple") is None


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("", "sign-method= is not one of"),
        ("sign-method=none", "sign-method=none is not one of"),
        ("sign-method=RS256", "set priv-key="),
        ("sign-method=RS256,priv-key=/nowhere", "priv-key=/nowhere: No such file"),
        ("sign-method=RS256,priv-key={ES256}", "needs a key of type rsa, not secp256r1"),
        ("sign-method=ES384,priv-key={ES256}", "needs a key of type secp384r1"),
        ("sign-method=HS256,priv-key={ES256}", "needs a shared secret"),
        ("sign-method=HS256", "needs priv-key="),
        ("sign-method=ES256,priv-key={ES256},pub-key={EdDSA.pub}", "do not match"),
        ("sign-method=ES256,priv-key={ES256.pub}", "cannot parse a key"),
        ("sign-method=ES256,priv-key={ES256},ttl=soon", "ttl=soon"),
        ("sign-method=ES256,priv-key={ES256},ttl=0s", "at least one second"),
        ("sign-method=ES256,sign-method=ES256", "given twice"),
        ("method=ES256", "method; the options are sign-method="),
    ],
)
def test_invalid_jwt_options_fail_startup(options: str, reason: str, tmp_path: Path) -> None:
    for method in ("ES256", "EdDSA"):
        private, public = keys(tmp_path, method)
        options = options.replace(f"{{{method}}}", str(private)).replace(f"{{{method}.pub}}", str(public))
    with pytest.raises(StartupError, match=reason):
        SignedTokens.configured(f"jwt,{options}".rstrip(","))
