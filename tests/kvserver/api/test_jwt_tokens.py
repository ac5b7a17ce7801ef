"""Signed tokens: only those of the configured algorithm, key and time count, and genuine etcd's are among them."""

from __future__ import annotations

import time
from pathlib import Path

import jwt
import pytest

from kvserver.api.jwt_tokens import METHODS, SignedTokens, VerifyOnlyError
from kvserver.auth.store import Identity
from kvserver.errors import StartupError
from tests.kvserver.api.jwt_keys import keys

pytestmark = pytest.mark.slow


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
