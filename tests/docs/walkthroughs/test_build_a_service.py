"""The tutorial's shop runs and passes its tests, and also works where the reading path deploys it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from sqlalchemy import NullPool, create_engine, text

from docs._ext.labelled_blocks import LABELLED
from tests.docs.walkthroughs.walkthrough import MARKS, follow, with_free_ports
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.databases import PostgreSQL
from tests.support.waiting import SECONDS_MAX, until
from tests.tools.pages import ROOT

pytestmark = MARKS

PAGE = "tutorials/build-a-service.md"


@pytest.mark.only_warnings("lost lock 'locks/items/pen'")
def test_shop_runs_and_passes_its_tests(tmp_path: Path) -> None:
    follow(PAGE, tmp_path)


def is_ready(port: str) -> bool:
    try:
        return httpx.get(f"http://127.0.0.1:{port}/readyz", timeout=SECONDS_MAX).is_success
    except httpx.ConnectError:
        return False


@pytest.mark.release
def test_shop_runs_in_two_processes_on_postgresql_with_the_role_from_the_deploy_guide(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    page = with_free_ports((ROOT / "docs" / PAGE).read_text()).replace(
        "serve(svc, app,", "serve(svc, app, address='127.0.0.1', processes=2,"
    )
    for block in LABELLED.finditer(page):
        if block["language"] == "python":
            (tmp_path / block["label"]).write_text(block["code"])
    [(port, probes)] = re.findall(r"port=(\d+), probes=(\d+)", page)
    [grant] = re.findall(r"kvctl role grant-service (.*)", (ROOT / "docs/how-to/deploy-a-cluster.md").read_text())

    with PostgreSQL() as database, SecuredCluster(tmp_path, size=1) as cluster:
        environment = os.environ | cluster.add_service(*grant.split())
        environment["DATABASE_URL"] = database.url().replace("psycopg", "asyncpg")
        engine = create_engine(database.url(), poolclass=NullPool)

        def query(sql: str) -> object:
            with engine.connect() as connection:
                return connection.scalar(text(sql))

        def buy() -> httpx.Response:
            return httpx.post(f"http://127.0.0.1:{port}/buy/pen?customer=ada", timeout=SECONDS_MAX)

        with engine.begin() as connection:
            connection.execute(text("ALTER ROLE postgres SET lock_timeout = '3s'"))
        subprocess.run([sys.executable, "migrate.py"], env=environment, check=True)
        with subprocess.Popen([sys.executable, "web.py"], env=environment) as shop:
            try:
                until(lambda: is_ready(probes))
                buy().raise_for_status()
                until(lambda: query("SELECT points FROM accounts") == 10)
                until(lambda: query("SELECT count(*) FROM reports") == 1)
                assert f":{port}" in cluster.kvctl("services", "shop")

                # An open transaction on the fence's rows stands for a frozen holder.
                with engine.begin() as frozen:
                    frozen.execute(text("SELECT * FROM recipes_fence FOR UPDATE"))
                    assert buy().status_code == 409
                assert query("SELECT sold FROM items") == 1
            finally:
                shop.terminate()
        assert shop.returncode == 0
