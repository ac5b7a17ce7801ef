"""``kvctl role grant-service`` grants all that a service needs, and nothing of another's."""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from recipes import Client, ConfigStore, Queue, Topic
from recipes.client.transport import channel, watch
from recipes.ctl.operations import instance_status
from recipes.errors import ClientError
from tests.recipes.ctl.inventory import granted_services as app
from tests.recipes.ctl.inventory.commands import kvctl
from tests.recipes.ctl.inventory.guarded_cluster import GuardedCluster, cluster  # noqa: F401
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

MODULE = app.__name__
NO_CLUSTER = f"127.0.0.1:{refusing_port()}"


def dry_run(service: str, *flags: str) -> dict[str, str]:
    out, _ = kvctl(NO_CLUSTER, "role", "grant-service", "r", f"{MODULE}:{service}", "--dry-run", "-w", "json", *flags)
    return {one["keys"].removeprefix(app.NAMESPACE): one["access"] for one in json.loads(out)}


def test_service_role_grant_lets_a_subscriber_write_only_its_own_consumer_group() -> None:
    granted = dry_run("billing")
    assert granted["topics/events/*"] == granted["services/orders/*"] == granted["config/billing"] == "read"
    written = [keys for keys, access in granted.items() if access != "read"]
    assert "topics.groups/events/billing/*" in written
    assert [keys for keys in written if "billing" not in keys] == []


def test_service_role_grant_options_add_permissions_and_readwrite_overrides_read() -> None:
    granted = dry_run("billing", "--publish=events", "--call=billing,mail", "--read=a/", "--read=b/", "--write=b/")
    assert granted["topics/events/*"] == granted["services/billing/*"] == granted["b/*"] == "readwrite"
    assert granted["services/mail/*"] == granted["a/*"] == "read"


def test_service_role_grant_marks_a_prefix_that_ends_with_a_dot_unambiguously() -> None:
    assert dry_run("billing", "--read=topics/seats.")["topics/seats.*"] == "read"


def test_service_role_grant_warns_about_and_skips_a_lock_whose_name_has_no_fixed_prefix() -> None:
    out, err = kvctl(NO_CLUSTER, "role", "grant-service", "r", f"{MODULE}:unbounded", "--dry-run")
    assert out.splitlines()[1:] == [
        "readwrite  services.processes/unbounded/problems/*  problems unbounded",
        "Dry run: nothing was granted",
    ]
    assert err.startswith("warning: lock {name} is not granted")


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("r", "takes a role and a Service"),
        (f"r {MODULE}", "takes a role and a Service"),
        ("r no_such_module:svc", "cannot import no_such_module"),
        (f"r {MODULE}:seen", f"did you mean {MODULE}:orders?"),
        (f"r {MODULE}:orders --publish a/b", "--publish: "),
        (f"r {MODULE}:orders --write a/,", "--write: the prefix is empty"),
    ],
)
def test_service_role_grant_command_exits_with_a_usage_error_on_invalid_arguments(words: str, problem: str) -> None:
    assert problem in kvctl(NO_CLUSTER, "role", "grant-service", "--dry-run", *words.split(), code=128)[1]


def test_mistyped_service_is_reported_although_django_tasks_is_imported_without_settings(tmp_path) -> None:
    pytest.importorskip("django")
    source = f"import recipes.integrations.django.tasks_api\nfrom {MODULE} import orders\n"
    (tmp_path / "shop.py").write_text(source)
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "", "PYTHONPATH": str(Path(__file__).parents[4])}
    command = [sys.executable, "-m", "recipes.ctl", "role", "grant-service", "--dry-run", "r", "shop:order"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert "did you mean shop:orders?" in done.stderr


@pytest.mark.parametrize(
    ("code", "may_register"),
    [
        ("from recipes.integrations.tornado import serve", True),
        ("from recipes.integrations import tornado", True),
        ("import recipes.integrations.tornado\nrecipes.integrations.tornado.serve(svc, None, port=0)", True),
        ("from recipes.integrations.tornado import ServiceHTTPClient", False),
    ],
)
def test_service_that_tornado_serves_may_register(tmp_path: Path, code: str, may_register: bool) -> None:
    (tmp_path / "shop.py").write_text(f"from recipes import Service\nsvc = Service('shop')\n{code}\n")
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])}
    command = [sys.executable, "-m", "recipes.ctl", "role", "grant-service", "--dry-run", "r", "shop:svc"]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=SECONDS_MAX)
    assert (["readwrite", "services/shop/*"] in [line.split()[:2] for line in output.splitlines()]) == may_register


def test_service_role_grant_is_idempotent_and_never_removes_permissions(cluster: GuardedCluster) -> None:  # noqa: F811
    cluster.run(f"role grant-service again {MODULE}:orders --dry-run")
    cluster.run("role get again", code=1)
    cluster.run("role add again")
    cluster.run("role grant-permission again readwrite eu/config/orders")
    first = cluster.run(f"role grant-service again {MODULE}:orders")
    # The status includes the auth revision, which any change of a user or role raises.
    status = cluster.run("auth status")
    assert cluster.run(f"role grant-service again {MODULE}:orders") == first
    assert cluster.run("auth status") == status
    assert "\teu/config/orders\n" in cluster.run("role get again")[0].partition("KV Write:")[2]


@pytest.fixture
def denials(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Every denied request and watch, even those after which a recipe falls back or goes on."""
    found, explain = [], channel.missing_permission

    def record(*arguments: object) -> str:
        found.append(explain(*arguments))
        return found[-1]

    monkeypatch.setattr(channel, "missing_permission", record)
    monkeypatch.setattr(watch, "missing_permission", record)
    return found


@pytest.mark.asyncio
async def test_two_services_run_with_granted_roles_and_cannot_read_each_others_keys(
    cluster: GuardedCluster,  # noqa: F811
    denials: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(instance_status, "RESPONSE_SECONDS_MAX", 60)

    async def sees(*events: str) -> None:
        try:
            await eventually(lambda: denials or all(app.seen.count(one) >= events.count(one) for one in events))
        finally:
            assert not denials, app.seen

    # Create the services again, because they remember positions and limits from the other cluster.
    importlib.reload(app)
    for name, flags in (("orders", "--write orders/"), ("billing", "--enqueue orders.ship")):
        await asyncio.to_thread(cluster.run, f"role grant-service {name} {MODULE}:{name} {flags}")
        await asyncio.to_thread(cluster.add_user, name)

    async with AsyncExitStack() as stack:
        clients = {}
        for name in ("root", "orders", "billing"):
            client = Client(cluster.endpoint, user=name, password="pw", namespace=app.NAMESPACE, timeout=60)
            clients[name] = await stack.enter_async_context(client)
        for service in (app.orders, app.billing):
            service._connection.override(clients[service.name]._core.config)
            await stack.enter_async_context(service)

        await ConfigStore(clients["root"], "config/orders").publish('{"price": 2}', who="ann", why="a test")
        await app.settings.wait_for(lambda settings: settings.price == 2)
        await app.orders.client.put("orders/1", "placed")
        await app.ship.enqueue("plain")
        await app.ship.enqueue("broken")
        await app.orders.publish("events", "event")
        await app.orders.client.txn(then=[await app.orders.prepare_publish("events", "bad event")])
        foreign = Queue(clients["billing"], "orders.ship", max_items=100)
        await foreign.put({"text": "foreign"}, id="custom", delay=0.001, headers={"a": "b"})
        await clients["billing"].txn(then=[await foreign.prepare_put({"text": "handed off"})])
        await sees("plain", "event", "foreign", "handed off", "leads", "tick", "dead letter", "dead letter")

        await asyncio.to_thread(cluster.run, "queue pause orders.ship --namespace eu/")
        await app.ship.enqueue("waits")
        await asyncio.to_thread(cluster.run, "queue resume orders.ship --namespace eu/")
        await sees("waits")

        assert [await app.refunds.allow("ada") for _ in range(2)] == [True, False]
        await eventually(lambda: all(one.position for one in app.billing._runtime.broadcasts.values()))
        await Topic(clients["root"], "prices").publish("book")
        await sees("book")

        await app.orders.client.put("orders/seen", "1", ttl=3600, if_absent=True)
        await app.ship.options(debounce="key", delay=0.001).enqueue("debounced")
        await app.ship.schedule("often", 1, args=("scheduled",))
        job_id = await app.endless.enqueue()
        await sees("debounced", "scheduled", "endless")
        assert await app.ship.unschedule("often")
        assert (await app.endless.status(job_id)).state == "running"
        await app.endless.cancel(job_id)
        await eventually(lambda: clients["root"].range("fires.workers/orders.yearly/", prefix=True))
        await asyncio.to_thread(cluster.run, "cron trigger orders.yearly --namespace eu/")
        await sees("cancelled", "yearly")
        await eventually(app.orders.workers)
        (instance,) = await clients["root"].range("services/orders/", prefix=True)
        drain = f"services drain orders {instance.key.removeprefix('services/orders/')} --namespace eu/"
        await asyncio.to_thread(cluster.run, drain)

        await app.orders.stop()
        await app.billing.stop()
        assert not denials

        await foreign.put({"text": "not for billing"})
        async with foreign.consumer(ttl=600) as jobs:
            with pytest.raises(ClientError, match=r"may not write eu/queues/orders\.ship/claims/"):
                await jobs.try_claim()
        for name in ("orders", "billing"):
            with pytest.raises(ClientError, match="permission denied"):
                await clients[name].put("config/orders", "{}")
        with pytest.raises(ClientError, match="permission denied"):
            await Topic(clients["billing"], "events").publish("forged")
        with pytest.raises(ClientError, match="permission denied"):
            await clients["billing"].get("orders/1")
