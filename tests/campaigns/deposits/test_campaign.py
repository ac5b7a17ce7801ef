"""Short runs of the campaign; ``make campaign NAME=deposits`` is the long form."""

from __future__ import annotations

import sys

import pytest

from tests.campaigns.deposits.campaign import Run
from tests.support.databases import MariaDB, PostgreSQL
from tests.support.suites import in_release

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux", reason="needs os.waitid"),
]


@pytest.mark.parametrize(
    ("database", "form", "is_fenced"),
    [
        (PostgreSQL, "session", False),
        (MariaDB, "atomic_request", True),
        in_release(PostgreSQL, "async_session", True),
        in_release(MariaDB, "leader", True),
        in_release(PostgreSQL, "django", False),
    ],
)
def test_frozen_holders_lose_no_deposit(database, form: str, is_fenced: bool) -> None:
    run = Run(form, is_fenced, freezes_everywhere=is_fenced, deposits=60, freezes=2, seed=1, processes=2)
    with database() as server:
        outcome = run.on(server.create_database())
    assert outcome.committed == outcome.balance == 60
    assert outcome.freezes >= 2
    assert outcome.losses >= 1
