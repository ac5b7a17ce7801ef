"""Two spellings of one table elect one relay, and the keys and the roles of 0.8.0 keep working."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from sqlalchemy import MetaData, create_engine, inspect, make_url

from recipes.integrations._outbox import ownership
from recipes.integrations._outbox.keys import OutboxKeys
from recipes.integrations._outbox.tables import identity_of
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Service
from tests.compatibility.released.checkout import V0_8, checkout
from tests.recipes.ctl.inventory.guarded_cluster import cluster  # noqa: F401
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("frequent_checks")

RELEASED_RELAY = """
import sys
from sqlalchemy import MetaData, create_engine
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Service

endpoint, namespace, url, schema = sys.argv[1:]
svc = Service("billing", ttl=60, endpoints=endpoint, namespace=namespace)
Outbox(svc, create_engine(url), metadata=MetaData(schema=schema))
with svc:
    sys.stdin.read()
"""


@pytest.fixture
def name_schema(node, namespace) -> Iterator[Callable[..., Service]]:
    """Returns a service whose outbox names a schema."""
    with ExitStack() as stack:

        def create(url: str, schema: str, **options) -> Service:
            svc = Service("billing", ttl=60, **{"endpoints": node.endpoint, "namespace": namespace, **options})
            engine = create_engine(url)
            Outbox(svc, engine, metadata=MetaData(schema=schema))
            stack.callback(engine.dispose)
            stack.callback(svc.client.close)
            stack.callback(svc.stop)
            return svc

        yield create


def elections(svc: Service, candidates: int) -> set[str]:
    """Wait for a number of candidates, and return their elections."""
    keys: list[str] = []

    def read() -> bool:
        keys[:] = [item.key for item in svc.client.range("outboxes/", prefix=True) if "/relay/" in item.key]
        return len(keys) == candidates

    until(read)
    return {key.rpartition("/")[0] for key in keys}


def test_names_with_and_without_the_schema_share_an_election(open_shop, url, name_schema):
    shop = open_shop(url)
    name_schema(url, inspect(shop.engine).default_schema_name).start()
    elections(shop.svc, 1)
    shop.svc.start()
    assert elections(shop.svc, 2) == {shop.keys().election}


@pytest.mark.slow
def test_tenants_that_name_a_shared_database_share_an_election(open_shop, mariadb, name_schema):
    shop = open_shop(mariadb.create_database())
    for _ in range(2):
        name_schema(mariadb.create_database(), shop.engine.url.database).start()
    assert elections(shop.svc, 2) == {shop.keys().election}


@pytest.mark.slow
@pytest.mark.processes
def test_table_in_another_database_keeps_the_election_of_0_8_0(open_shop, mariadb, name_schema, node, namespace):
    shop = open_shop(mariadb.create_database())
    url = mariadb.create_database()
    schema = shop.engine.url.database
    command = [sys.executable, "-c", RELEASED_RELAY, node.endpoint, namespace, url, schema]
    with subprocess.Popen(command, cwd=checkout(V0_8), stdin=subprocess.PIPE):
        released = elections(shop.svc, 1)
        name_schema(url, schema).start()
        assert elections(shop.svc, 2) == released
    shop.publish_without_wakeup("1")
    assert shop.drained() == ["1"]


@pytest.mark.slow
def test_tenants_that_had_an_election_each_in_0_8_0_share_one(open_shop, mariadb, name_schema):
    shop = open_shop(mariadb.create_database())
    schema = shop.engine.url.database
    common = shop.keys()
    with shop.engine.connect() as connection:
        random_id = connection.exec_driver_sql("SELECT id FROM recipes_outbox_id").scalar()
    urls = [mariadb.create_database() for _ in range(2)]
    for url in urls:
        identity = identity_of(random_id, shop.engine.dialect.name, make_url(url).database)
        shop.svc.client.put(OutboxKeys.of(f"{schema}.recipes_outbox", identity).stored, "[]")
    for url in urls:
        name_schema(url, schema).start()
    assert elections(shop.svc, 2) == {common.election}


@pytest.mark.slow
def test_copy_in_another_schema_has_its_own_election(open_shop, postgresql, name_schema):
    url = postgresql.create_database()
    shop = open_shop(url)
    shop.start_relay()
    shop.execute("CREATE SCHEMA tenant")
    for table in ("recipes_outbox", "recipes_outbox_id"):
        shop.execute(f"CREATE TABLE tenant.{table} AS TABLE {table}")
    name_schema(url, "tenant").start()
    assert len(elections(shop.svc, 2)) == 2


def test_keys_of_0_8_0_are_kept_until_the_other_spelling_is_used(shop, sqlite_url, name_schema, monkeypatch):
    monkeypatch.setattr(ownership, "is_temporary", lambda port: False)
    monkeypatch.setattr(ownership, "FRESH_SECONDS", 3600)
    monkeypatch.setattr(ownership, "RENEWALS_PER_PERIOD", 1e9)
    released = OutboxKeys.of("main.recipes_outbox", shop.keys().identity)
    shop.svc.client.put(released.stored, '[[0, "a row"]]')
    name_schema(sqlite_url, "main").start()
    shop.publish("1")
    shop.drained()
    assert elections(shop.svc, 1) == {released.election}

    shop.svc.start()
    until(lambda: elections(shop.svc, 2) == {shop.keys().election})
    shop.publish("2")
    assert shop.drained() == ["1", "2"]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("is_granted_again", [False, True])
def test_role_decides_which_keys_a_name_with_a_schema_has(
    open_shop,
    sqlite_url,
    name_schema,
    cluster,  # noqa: F811
    monkeypatch,
    is_granted_again,
):
    svc = name_schema(sqlite_url, "main", endpoints=cluster.endpoint, namespace="")
    if not is_granted_again:
        # Simulate an older role, which has only the permissions that the relay's declaration names.
        svc._runtime.uses.clear()
    monkeypatch.setattr("recipes.ctl.sidecar.inspected_service.load_service", lambda *_, **__: svc)
    user = f"billing-{is_granted_again}"
    cluster.run(f"role grant-service {user} billing:svc --publish events")
    cluster.add_user(user)
    monkeypatch.setenv("KVCTL_USER", f"{user}:pw")
    monkeypatch.setattr(ownership, "is_temporary", lambda port: False)
    writer = open_shop(sqlite_url, endpoints=cluster.endpoint, namespace="")
    writer.publish_without_wakeup("1")
    svc.start()
    until(lambda: writer.rows() == 0)
    name = "recipes_outbox" if is_granted_again else "main.recipes_outbox"
    assert svc.client.get(OutboxKeys.of(name, writer.keys().identity).stored) is not None
