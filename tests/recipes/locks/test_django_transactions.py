"""A lock lasts until the end of the Django transaction in which its block has written."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from sqlalchemy import NullPool, create_engine, text

from recipes.testing import EmbeddedNode
from tests.recipes.outbox.nested_pytest import PLUGINS
from tests.support.databases import PostgreSQL
from tests.support.processes import free_port
from tests.support.suites import in_release
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(not find_spec("django"), reason="needs Django"),
]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]

SITE = "tests.recipes.locks.django_site.bank"
SERVERS = {
    "wsgi": f"gunicorn {SITE}:wsgi --workers=2 --threads=8 --bind=127.0.0.1:{{port}}",
    "asgi": f"uvicorn {SITE}:asgi --workers=2 --lifespan=off --no-access-log --port={{port}}",
}

ON_SQLITE = [
    "sqlite",
    "the_hooks",
    "hooks_are_added",
    "cursor_method",
    "can_be_taken_again",
    "closing_the_connection",
    "manual_commit",
    "must_not_end_before",
    "has_read_for",
    "lost_block and not but_can_read",
    "fence",
]
"""Selects the contract's quick tests that need neither concurrent writers nor stored functions."""


@pytest.fixture(scope="module")
def environment() -> Iterator[dict[str, str]]:
    with PostgreSQL() as database, EmbeddedNode() as node:
        store = {"KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
        yield {**os.environ, **store, "DATABASE_URL": database.create_database()}


def run_contract(environment: dict[str, str], *options: str) -> None:
    contract = HERE / "django_site" / "contract.py"
    command = [sys.executable, "-m", "pytest", "-q", "--noconftest", *PLUGINS, *options, contract]
    environment = {**environment, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_locks_meet_the_contract_in_transactions(environment: dict[str, str]) -> None:
    run_contract(environment)


def test_locks_meet_the_contract_on_sqlite(node: EmbeddedNode, tmp_path: Path) -> None:
    store = {"KVCTL_ENDPOINTS": node.endpoint, "KVCTL_COMMAND_TIMEOUT": "30s"}
    environment = {**os.environ, **store, "DATABASE_URL": f"sqlite:///{tmp_path / 'bank.db'}"}
    run_contract(environment, "-k", " or ".join(ON_SQLITE))


@pytest.mark.parametrize("deposits", [100, in_release(2000)])
@pytest.mark.parametrize("server", SERVERS)
def test_concurrent_deposits_through_locked_views_are_all_counted(environment, server: str, deposits: int) -> None:
    account = f"{server}{deposits}"
    port = free_port()
    engine = create_engine(environment["DATABASE_URL"], poolclass=NullPool)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, balance int)"))
        connection.execute(text("INSERT INTO accounts VALUES (:name, 0)"), {"name": account})
    opener = build_opener(ProxyHandler({}))

    def status_of(path: str) -> int:
        with opener.open(f"http://127.0.0.1:{port}/{path}", timeout=120) as response:
            return response.status

    def is_serving() -> bool:
        with suppress(OSError):
            return status_of("health") == 200
        return False

    command = [sys.executable, "-m", *SERVERS[server].format(port=port).split()]
    with subprocess.Popen(command, cwd=ROOT, env=environment) as site, ThreadPoolExecutor(16) as clients:
        try:
            until(is_serving)
            paths = [f"{view}/{account}" for view in ("plain", "async")] * (deposits // 2)
            assert set(clients.map(status_of, paths)) == {200}
        finally:
            site.terminate()
    with engine.connect() as connection:
        balance = connection.scalar(text("SELECT balance FROM accounts WHERE name = :name"), {"name": account})
    assert balance == deposits
