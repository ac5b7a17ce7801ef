"""The short form of the storage soak; ``make campaign NAME=storage-soak`` is the long form."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns.storage_soak.campaign import Soak
from tests.campaigns.storage_soak.record import MIB

pytestmark = pytest.mark.slow


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_cluster_accepts_writes_totalling_fifty_times_its_storage_limit_without_an_operator(tmp_path: Path) -> None:
    record = Soak(tmp_path, MIB).run()
    assert not record.violations(), "\n".join([*record.violations(), str(record)])
    assert record.written >= 50 * MIB
