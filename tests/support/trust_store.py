"""A pytest plugin that replaces the system's CA bundle with one certificate, in tests that only use this machine.

Parsing the bundle takes a tenth of a second. httpx does that for each client, aiohttp when it is imported, and PyMySQL
for each connection, even without TLS. The certificate belongs to a CA whose key has been discarded.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

UNRELATED_CA = Path(__file__).with_name("unrelated_ca.pem")

LOCAL_TESTS = (
    "tests/campaigns/calls/",
    "tests/campaigns/frameworks/",
    "tests/campaigns/outbox/",
    "tests/examples/",
    "tests/recipes/",
    "tests/compatibility/released/",
)
"""These folders use such libraries. Unlike some others, they download no packages."""


@pytest.fixture(scope="module", autouse=True)
def _small_trust_store(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.node.nodeid.startswith(LOCAL_TESTS):
            patch.setenv("SSL_CERT_FILE", str(UNRELATED_CA))
        yield
