from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from recipes.errors import LeaseNotFoundError
from recipes.sync import Client
from tests.recipes.leases import expires_results, in_use


@pytest.fixture
def client(endpoint: str, namespace: str) -> Iterator[Client]:
    """A blocking client in the test's namespace. No lease of the test may be left behind."""
    with Client(endpoint, namespace=namespace, timeout=30) as kv:
        before = in_use(kv.leases())
        yield kv
        deadline = time.monotonic() + 30
        while left := in_use(kv.leases()) - before:
            assert time.monotonic() < deadline, left
            with suppress(LeaseNotFoundError):
                before |= {lease for lease in left if expires_results(kv.lease_ttl(lease))}
            time.sleep(0.02)
