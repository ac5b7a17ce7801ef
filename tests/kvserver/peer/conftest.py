"""Members speak to each other plainly and over TLS: every test that starts some runs with both."""

from __future__ import annotations

import pytest

from kvserver.security.settings import TlsSettings
from tests.kvserver.peer import members
from tests.support.certificates import TestAuthority


@pytest.fixture(scope="session")
def settings(tmp_path_factory: pytest.TempPathFactory) -> TlsSettings:
    """What members show and demand of each other."""
    authority = TestAuthority(tmp_path_factory.mktemp("members"))
    pair = authority.server("member", "127.0.0.1", "localhost")
    return TlsSettings(
        flags="peer-",
        cert_file=str(pair.cert),
        key_file=str(pair.key),
        trusted_ca_file=str(authority.file),
        checks_address=True,
    )


@pytest.fixture(params=["plain", "TLS"])
def transport(request: pytest.FixtureRequest, settings: TlsSettings, monkeypatch: pytest.MonkeyPatch) -> str:
    """How the members of a test speak to each other."""
    if request.param == "TLS":
        monkeypatch.setattr(members, "tls", settings)
    return str(request.param)
