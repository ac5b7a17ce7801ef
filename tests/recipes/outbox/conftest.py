"""An application with an outbox and an inbox, on SQLite in the main suite, and on real servers in the slow one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from recipes.integrations._outbox import held_rows, kept_rows, monitor, relay
from recipes.service.monitoring import problem_record
from tests.recipes.outbox.shop import Shop
from tests.support.databases import DatabaseServer, MariaDB, PostgreSQL


@pytest.fixture(scope="module")
def postgresql() -> Iterator[DatabaseServer]:
    with PostgreSQL() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb() -> Iterator[DatabaseServer]:
    with MariaDB() as server:
        yield server


SERVERS = [pytest.param(name, marks=pytest.mark.slow) for name in ("postgresql", "mariadb")]


@pytest.fixture
def sqlite_url(tmp_path) -> str:
    return f"sqlite:///{tmp_path / 'shop.db'}?timeout=60"


@pytest.fixture(params=["sqlite", *SERVERS])
def url(request, sqlite_url) -> str:
    """An empty database of each kind."""
    return sqlite_url if request.param == "sqlite" else request.getfixturevalue(request.param).create_database()


@pytest.fixture(params=SERVERS)
def server_url(request) -> str:
    """An empty database of each kind that has concurrent writers."""
    return request.getfixturevalue(request.param).create_database()


@pytest.fixture(autouse=True)
def _prompt_reports(monkeypatch) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setattr(problem_record, "WRITE_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(relay, "PROBLEM_SECONDS", 0)
    monkeypatch.setattr(held_rows, "RETRY_SECONDS", 0)


@pytest.fixture(autouse=True)
def _kept_rows(monkeypatch, node) -> None:
    """The tests' store stands for a real one, whose relay keeps rows. A temporary store would keep none."""
    is_temporary = kept_rows.is_temporary
    port = int(node.endpoint.rpartition(":")[2])
    monkeypatch.setattr(kept_rows, "is_temporary", lambda other: other != port and is_temporary(other))


@pytest.fixture
def frequent_checks(monkeypatch) -> None:
    """Processes poll and measure their outbox many times a second."""
    monkeypatch.setattr(relay, "POLL_SECONDS_MAX", 0.02)
    monkeypatch.setattr(monitor, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(monitor, "STALLED_SECONDS", 0.02)


@pytest.fixture
def no_checks(monkeypatch) -> None:
    """The monitor sends no query, however long a test takes."""
    monkeypatch.setattr(monitor, "CHECK_SECONDS", 3600)


@pytest.fixture
def no_polls(monkeypatch) -> None:
    """Once a relay has backed off, only a wake-up makes it read the table."""
    monkeypatch.setattr(relay, "POLL_SECONDS_MAX", 3600)


@pytest.fixture
def open_shop(node, namespace) -> Iterator[Callable[..., Shop]]:
    """Creates the application as a process would. All of a test's applications share a store."""
    with ExitStack() as stack:

        def create(url: str, **options) -> Shop:
            shop = Shop(url, **{"endpoints": node.endpoint, "namespace": namespace, **options})
            stack.callback(shop.close)
            return shop

        yield create


@pytest.fixture
def shop(open_shop, sqlite_url) -> Shop:
    """The application on SQLite, not yet started."""
    return open_shop(sqlite_url)
