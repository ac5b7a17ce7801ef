"""The shop's tests, which use a real store and a migrated database."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from fastapi.testclient import TestClient

import pricing
from recipes.sync import Client, Lock, Message, Topic
from recipes.testing import ServiceHarness
from shop.database import engine, sessions
from shop.models import Order
from shop.service import settings, svc
from shop.web import app

PROJECT = Path(__file__).parents[1]
ALEMBIC = Config(toml_file=PROJECT / "pyproject.toml")
KVCTL = [sys.executable, "-m", "recipes.ctl"]  # it connects to the test's store
BOOK = {"customer": "ada", "item": "book"}


@pytest.fixture(autouse=True)
def database() -> Iterator[None]:
    command.upgrade(ALEMBIC, "head")
    yield
    command.downgrade(ALEMBIC, "base")
    engine.dispose()


@pytest.fixture
def harness(kv_service: Callable[..., ServiceHarness]) -> ServiceHarness:
    return kv_service(svc)


@pytest.fixture
def web(harness: ServiceHarness) -> Iterator[TestClient]:
    with TestClient(app) as client:  # starts the service
        yield client


@pytest.fixture
def pricing_service(kv_service: Callable[..., ServiceHarness], sync_kv: Client) -> Iterator[None]:
    sync_kv.put("config/pricing-git", (PROJECT / "prices.json").read_text())
    with kv_service(pricing.svc).serve(pricing.app):  # the shop finds it by its name
        yield


@pytest.mark.usefixtures("pricing_service")
def test_repeated_order_counts_once(
    web: TestClient, harness: ServiceHarness, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        assert web.put("/orders/7", json=BOOK).json()["cents"] == 1200
    harness.run_until_idle()
    assert web.get("/statements/ada").json() == {"points": 12, "orders": ["7"]}
    assert capsys.readouterr().out == "receipt for order 7 sent to ada\n"


@pytest.mark.usefixtures("pricing_service")
def test_redelivered_event_awards_no_more_points(web: TestClient, harness: ServiceHarness) -> None:
    web.put("/orders/7", json=BOOK).raise_for_status()
    harness.run_until_idle()
    subprocess.run([*KVCTL, "topics", "seek", "orders", "points", "oldest"], check=True)
    harness.run_until_idle()
    assert web.get("/statements/ada").json()["points"] == 12


@pytest.mark.usefixtures("pricing_service")
def test_points_follow_the_settings(web: TestClient, harness: ServiceHarness) -> None:
    svc.from_thread(settings.update(cents_per_point=50))
    svc.from_thread(settings.wait_for(lambda current: current.cents_per_point == 50, timeout=30))
    web.put("/orders/7", json=BOOK).raise_for_status()
    harness.run_until_idle()  # relays the outbox, and runs the handlers
    assert web.get("/statements/ada").json()["points"] == 24


@pytest.mark.usefixtures("pricing_service")
def test_id_of_another_order_is_rejected(web: TestClient) -> None:
    web.put("/orders/7", json=BOOK).raise_for_status()
    assert web.put("/orders/7", json=BOOK | {"customer": "bob"}).status_code == 409


@pytest.mark.usefixtures("pricing_service")
@pytest.mark.parametrize("item", ["unicorn", "../prices/pen"])
def test_unknown_item_is_rejected(web: TestClient, item: str) -> None:
    assert web.put("/orders/7", json=BOOK | {"item": item}).status_code == 422


def test_order_gets_503_while_pricing_is_down(web: TestClient) -> None:
    assert web.put("/orders/7", json=BOOK).status_code == 503


def test_customer_gets_one_statement_at_a_time(web: TestClient, sync_kv: Client) -> None:
    with Lock(sync_kv, "locks/statements/ada"):  # plays another instance
        assert web.get("/statements/ada").status_code == 409
        assert web.get("/statements/bob").status_code == 200


def test_leader_announces_the_bestseller(
    kv_service: Callable[..., ServiceHarness], sync_kv: Client
) -> None:
    with sessions.begin() as session:
        for number, item in enumerate(["book", "pen", "pen"]):
            session.add(Order(id=str(number), customer="ada", item=item, cents=100))
    kv_service(svc, workers=True)
    with Topic(sync_kv, "bestsellers").subscribe() as bestsellers, TestClient(app):
        message = bestsellers.next(timeout=30)
    assert isinstance(message, Message)
    assert message.text == "pen"


def test_migrations_match_the_models() -> None:
    command.check(ALEMBIC)
