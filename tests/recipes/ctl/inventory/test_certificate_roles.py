"""What the manual promises works for a user with only a certificate, and with the role that ``grant-service`` gives.

This includes what :mod:`tests.support.narrow_roles` cannot see: child processes, leases, the tools and an inbox.
"""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from pydantic import BaseModel
from sqlalchemy import MetaData, create_engine

from recipes import CancelResult, ConfigStore, HotConfig, Queue, Service, Topic, sync
from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.errors import ClientError, ConfigInvalidError
from recipes.integrations.sqlalchemy import Inbox
from recipes.jobs.queue.cancel import cancel_job
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.ctl.inventory.certificate_cluster import Account, CertificateCluster
from tests.recipes.service.calls.cancel_races import after_first_read
from tests.support.etcd import OLD, newest
from tests.support.platforms import needs_fork
from tests.support.suites import needs_etcd
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SETTINGS = "config/shop"

planned: Service | None = None
"""The service that ``kvctl plan`` imports."""


class Settings(BaseModel):
    price: int = 1


def shop_of(account: Account) -> Service:
    """Return a worker with settings, a task, a cron job and a subscriber."""
    svc = account.service("shop")
    svc.config(SETTINGS, Settings, default=Settings())

    @svc.task(timeout=60)
    async def ship() -> None: ...

    @svc.cron("0 3 1 1 *", timeout=60)
    async def report() -> None: ...

    @svc.subscribe("orders", replay=True, timeout=60)
    async def count(order: str) -> None: ...

    return svc


async def add_shop(secured: CertificateCluster, *further: RecipeUse) -> Account:
    shop = await secured.add_user("shop")
    await secured.grant_service(shop, shop_of(shop), *further)
    return shop


async def revoke_history(secured: CertificateCluster, account: Account, key: str = SETTINGS) -> None:
    """Leave a role with what release 0.13.0 granted."""
    history = f"{secured.namespace}{key}@history/"
    await secured.root.kvctl("role", "revoke-permission", account.name, history, "--prefix")


# Tests of reading settings with a certificate's role.


async def publish_rejected_version(secured: CertificateCluster) -> None:
    """Publish the price 20 and an invalid one, and compact, so that only the history has the 20."""
    async with secured.root.client() as root:
        await ConfigStore(root, SETTINGS).publish({"price": 20})
        await root.compact(await ConfigStore(root, SETTINGS).publish({"price": "twenty"}))


async def price_at_start(account: Account, **options: Any) -> int:
    async with account.client() as kv, HotConfig(kv, SETTINGS, model=Settings, **options) as settings:
        return settings.current.price


async def test_reader_that_rejects_the_settings_starts_with_the_last_good_version(secured):
    shop = await add_shop(secured)
    await publish_rejected_version(secured)
    assert await price_at_start(shop, default=Settings()) == 20
    async with shop.client() as kv:
        with pytest.raises(ClientError, match="permission denied"):
            await kv.delete(f"{SETTINGS}@history/", prefix=True)
        with pytest.raises(ClientError, match="permission denied"):
            await kv.range("config/payroll@history/", prefix=True)


async def test_older_role_warns_with_the_command_that_grants_the_history(secured, caplog):
    shop = await add_shop(secured)
    await revoke_history(secured, shop)
    await publish_rejected_version(secured)
    with pytest.raises(ConfigInvalidError):
        await price_at_start(shop, default=Settings())

    (warning,) = [message for message in caplog.messages if "cannot search its history" in message]
    command = warning.rpartition(": kvctl ")[2].replace("ROLE", shop.name)
    await secured.root.kvctl(*shlex.split(command))
    assert await price_at_start(shop, default=Settings()) == 20


@pytest.mark.only_warnings
@pytest.mark.parametrize(
    ("stored", "options", "price"),
    [
        (SETTINGS, {}, 20),
        (None, {"default": Settings()}, 1),
        (None, {"default": Settings(), "on_deleted": "keep"}, 1),
        ("config/common", {"base": "config/common"}, 20),
    ],
    ids=["valid", "default", "keep", "only-base"],
)
async def test_older_role_starts_without_a_warning_if_nothing_is_rejected(secured, stored, options, price):
    shop = await secured.add_user("shop")
    for key in (SETTINGS, "config/common"):
        await secured.grant(shop, [RecipeUse("config", key)])
        await revoke_history(secured, shop, key)
    if stored is not None:
        async with secured.root.client() as root:
            await ConfigStore(root, stored).publish({"price": 20})
    assert await price_at_start(shop, **options) == price


# Tests of the deploy plan.


async def plan(account: Account, *flags: str, code: int, name: str = "shop") -> dict[str, Any]:
    global planned
    planned = Service(name, namespace=account.namespace)
    planned.config(SETTINGS, Settings, default=Settings())
    return json.loads(await account.kvctl("plan", "--strict", f"{__name__}:planned", "-w", "json", *flags, code=code))


def unchecked(found: dict[str, Any]) -> dict[str, str]:
    return {one["subject"]: one["reason"] for one in found["unchecked"]}


async def test_strict_plan_accepts_a_role_without_the_history_but_not_without_the_settings(secured):
    shop = await secured.add_user("shop")
    await secured.grant(shop, [RecipeUse("config", SETTINGS), RecipeUse("problems", "shop")])

    complete = unchecked(await plan(shop, code=0))
    assert "the service's permissions" not in complete

    await revoke_history(secured, shop)
    older = unchecked(await plan(shop, code=0))
    assert f"kvctl role grant-service {shop.name} " in older.pop("the history of the settings")
    assert older == complete

    await secured.root.kvctl("role", "revoke-permission", shop.name, secured.namespace + SETTINGS)
    (finding,) = (await plan(shop, code=7))["findings"]
    assert (finding["kind"], finding["subject"]) == ("permission_missing", f"user {shop.name!r}")


async def test_strict_plan_accepts_a_role_without_the_history_of_other_cron_jobs(secured):
    global planned
    shop = await secured.add_user("shop")
    planned = Service("shop", namespace=shop.namespace)

    @planned.cron("0 3 * * *")
    async def bill() -> None: ...

    async def is_history_unchecked() -> bool:
        found = json.loads(await shop.kvctl("plan", "--strict", f"{__name__}:planned", "-w", "json", code=0))
        return "the history of the cron jobs" in unchecked(found)

    await secured.grant(shop, [RecipeUse("cron", "shop.bill"), RecipeUse("service", "shop")])
    assert await is_history_unchecked()
    await secured.grant(shop, recipe_uses(planned))
    assert not await is_history_unchecked()
    async with shop.client() as kv:
        assert [len(await kv.range(root + "shop.", prefix=True)) for root in ("fires/", "fires.last/")] == [0, 0]


async def test_strict_plan_passes_with_the_certificate_of_a_pipeline_that_has_no_role_of_the_service(secured):
    pipeline = await secured.add_user("pipeline", "pw")
    await secured.grant(pipeline, [RecipeUse("read", "services"), RecipeUse("write", "config/")])

    found = await plan(pipeline, code=0)
    assert not found["findings"]
    reason = unchecked(found)["the service's permissions"]
    assert f"user {pipeline.name!r} has no role of this service" in reason
    assert f"kvctl role grant-service {pipeline.name} " in reason

    (finding,) = (await plan(pipeline, f"--user={pipeline.name}:pw", code=7))["findings"]
    assert finding["kind"] == "permission_missing"


@pytest.mark.parametrize(
    "managing", [RecipeUse("service", "shop"), RecipeUse("write", "services")], ids=["recipe", "prefix"]
)
async def test_strict_plan_passes_with_the_certificate_of_a_pipeline_that_may_drain_instances(secured, managing):
    pipeline = await secured.add_user("pipeline")
    await secured.grant(pipeline, [managing, RecipeUse("read", SETTINGS)])
    reason = unchecked(await plan(pipeline, code=0))["the service's permissions"]
    assert f"user {pipeline.name!r} has no role of this service" in reason


async def test_plan_checks_a_certificate_whose_role_has_the_name_of_the_service(secured):
    shop = await secured.add_user("shop")
    await secured.grant(shop, [RecipeUse("service", shop.name)])
    (finding,) = (await plan(shop, code=7, name=shop.name))["findings"]
    assert finding["kind"] == "permission_missing"


async def test_plan_says_that_it_has_not_checked_the_permissions_of_an_unknown_user(secured, request):
    if needs_etcd(request.node) and newest() == OLD:
        pytest.skip("on etcd 3.5.1, the plan fails with 'user name not found'")
    found = await plan(secured.issue("stranger"), code=0)
    assert "the user is unknown" in unchecked(found)["the service's permissions"]


async def test_plan_of_a_renamed_service_reports_that_the_role_of_its_old_name_is_not_enough(secured):
    store = await secured.add_user("store")
    svc = store.service("store")

    @svc.task(timeout=60)
    async def ship() -> None: ...

    await secured.grant_service(store, svc, RecipeUse("config", SETTINGS))
    async with svc:
        await eventually(svc.workers)
    (finding,) = (await plan(store, "--renamed-from=store", code=7))["findings"]
    assert finding["effect"] == "it lacks permissions for: problems shop"


# Tests of the list commands and the console.


async def add_payroll(secured: CertificateCluster) -> Account:
    """Create another team's queue, and its user with the password ``pw``."""
    payroll = await secured.add_user("payroll", "pw")
    await secured.grant(payroll, [RecipeUse("queue", "payroll.pay")])
    async with payroll.client() as kv:
        await Queue(kv, "payroll.pay").put("salary")
    return payroll


async def test_list_commands_show_what_the_certificates_user_may_read(secured):
    shop = await add_shop(secured, RecipeUse("publish", "orders"), RecipeUse("write", "locks/"))
    await add_payroll(secured)
    expected = {
        "workers": "shop",
        "queue": "shop.ship",
        "cron": "shop.report",
        "topics": "orders",
        "locks": "locks/door",
        "config list": SETTINGS,
    }
    async with secured.root.client() as root, shop_of(shop) as svc, svc.lock("locks/door"):
        await ConfigStore(root, SETTINGS).publish({"price": 20})
        await Queue(root, "shop.ship").put("{}", delay=3600)
        await svc.publish("orders", "a book")
        await eventually(svc.workers)
        await eventually(lambda: root.range("fires.workers/shop.report/", prefix=True))
        for command, name in expected.items():
            printed = await shop.kvctl(*command.split(), "--namespace", secured.namespace)
            assert name in printed, command
            assert "payroll" not in printed, command
        assert "permission denied" not in await shop.kvctl("problems", "--namespace", secured.namespace)


async def test_command_that_needs_no_user_does_not_parse_the_certificate(secured, monkeypatch):
    """Parsing it imports a library that would slow down every short command."""
    monkeypatch.setattr("recipes.client.transport.tls.read_certificate", read_certificate := Mock())
    await secured.root.kvctl("get", "key")
    read_certificate.assert_not_called()


async def test_password_overrides_the_certificate_in_a_list_command(secured):
    shop, payroll = await add_shop(secured), await add_payroll(secured)
    async with shop.client() as kv:
        await Queue(kv, "shop.ship").put("{}")
    printed = await shop.kvctl("queue", "--namespace", secured.namespace, f"--user={payroll.name}:pw")
    assert "payroll.pay" in printed
    assert "shop.ship" not in printed


@asynccontextmanager
async def visitor_of(account: Account, *, must_sign_in: bool = False) -> AsyncIterator[FormClient]:
    """Serve a console that presents the account's certificate."""
    tls = account.client()._core.config.tls
    access = ClusterAccess((account.env["KVCTL_ENDPOINTS"],), SECONDS_MAX, SECONDS_MAX, tls, must_sign_in=must_sign_in)
    async with Console(access, Options(port=0)) as console:
        yield FormClient(console.url)


async def test_console_shows_what_the_certificates_user_may_read(secured):
    shop = await add_shop(secured)
    await add_payroll(secured)
    async with shop.client() as kv:
        await Queue(kv, "shop.ship").put("{}")
    async with visitor_of(shop) as ann:

        async def shows_queue(page: str) -> bool:
            await ann.get(page)
            assert ann.status == 200, ann.text
            assert "payroll" not in ann.text
            return "shop.ship" in ann.text

        assert await shows_queue(f"/keys?below={secured.namespace}queues/")
        assert await shows_queue("/users")
        assert await shows_queue(f"/queues?in={secured.namespace}")


async def test_console_that_requires_a_sign_in_ignores_the_certificates_user(secured):
    async with visitor_of(await add_shop(secured), must_sign_in=True) as ann:
        for page in ("/keys", "/users"):
            await ann.get(page)
            assert ann.status == 401, page


@pytest.mark.parametrize("names_user", [True, False], ids=["unknown user", "no user"])
async def test_certificate_without_an_existing_user_is_denied(secured, names_user):
    await add_payroll(secured)
    stranger = secured.issue("ghost") if names_user else secured.issue_without_user()
    printed = await stranger.kvctl("queue", "--namespace", secured.namespace, code=1)
    assert "permission denied" in printed or (not names_user and "user name is empty" in printed)
    async with visitor_of(stranger) as ann:
        await ann.get("/keys")
        assert ann.status in ((403,) if names_user else (401, 403))


async def test_service_without_handlers_lists_its_workers_with_the_documented_grant(secured):
    shop, web = await add_shop(secured), await secured.add_user("web")
    program = web.service("shop")
    await secured.grant_service(web, program)
    async with shop_of(shop), program:
        with pytest.raises(ClientError, match="permission denied"):
            await program.workers()
        await secured.grant(web, [RecipeUse("read", f"services.{root}/shop/") for root in ("processes", "handlers")])
        await eventually(program.workers)


# Tests of services that only enqueue or publish.


async def add_producer(secured: CertificateCluster, *further: RecipeUse) -> tuple[Service, Any]:
    """Return a service that may only enqueue the task ``shop.ship``, and that task."""
    web = await secured.add_user("web")
    await secured.grant(web, [RecipeUse("enqueue", "shop.ship"), *further])
    svc = web.service("shop")

    @svc.task(timeout=60)
    async def ship() -> None: ...

    return svc, ship


async def test_producer_cancels_its_waiting_jobs(secured):
    web, ship = await add_producer(secured)
    for options in ({}, {"delay": 3600}, {"id": "7"}, {"debounce": "order", "delay": 3600}):
        job_id = await ship.options(**options).enqueue()
        assert await ship.cancel(job_id) is CancelResult.REMOVED
        assert await ship.status(job_id) is None
    assert await Queue(web.client, "shop.ship").cancel(await ship.enqueue())


async def test_producer_stores_and_removes_a_schedule(secured):
    _, ship = await add_producer(secured)
    await ship.schedule("yearly", "0 3 1 1 *")
    assert await ship.unschedule("yearly")


async def test_producer_cannot_claim_a_job(secured, request):
    if needs_etcd(request.node) and newest() == OLD:
        pytest.skip("etcd 3.5.1 lets a producer claim jobs, as docs/versions.md says")
    web, ship = await add_producer(secured)
    await ship.enqueue()
    async with Queue(web.client, "shop.ship").consumer() as jobs:
        with pytest.raises(ClientError, match="permission denied"):
            await jobs.try_claim()


async def test_producer_cancel_that_races_with_a_claim_is_denied_and_leaves_the_job_running(secured, monkeypatch):
    web, ship = await add_producer(secured)
    job_id = await ship.enqueue()
    claimed = []
    async with (await add_shop(secured)).client() as kv, Queue(kv, "shop.ship").consumer(ttl=600) as jobs:

        async def claim() -> None:
            claimed.append(await jobs.claim())

        after_first_read(monkeypatch, claim)
        with pytest.raises(ClientError, match="permission denied"):
            await cancel_job(Queue(web.client, "shop.ship")._store, job_id)
        assert (await ship.status(job_id)).state == "running"
        await claimed[0].ack()
    assert await ship.status(job_id) is None


# Tests of leases, child processes and inboxes.


@pytest.mark.only_warnings
async def test_users_share_the_leases_of_a_queue_and_revoke_their_own(secured):
    """To attach a key to a lease, or to revoke the lease, a user needs write access to all of the lease's keys."""
    shop = await add_shop(secured, RecipeUse("write", "shop/"))
    web, ship = await add_producer(secured, RecipeUse("write", "web/"))
    async with shop.client() as kv, Queue(kv, "shop.ship").consumer(ttl=600) as jobs:
        job_id = await ship.enqueue()
        await jobs.claim()
        assert await cancel_job(Queue(kv, "shop.ship")._store, job_id) is CancelResult.INTERRUPTED
    assert await ship.cancel(await ship.enqueue()) is CancelResult.REMOVED

    async with secured.root.client() as root:
        svc = shop_of(shop)
        svc.register(address="10.0.0.1:80", check=None, drain=0)
        async with svc, svc.lock("shop/lock"), web.lock("web/lock"):
            for client, key in ((svc.client, "shop/seen"), (web.client, "web/seen")):
                assert await client.put(key, "1", ttl=3600, if_absent=True)
            await eventually(svc.workers)
            held = [*await root.range("services", prefix=True), *await root.range("shop/lock/", prefix=True)]
        leases = {item.lease_id for item in held if item.lease_id}
        assert leases

        async def are_revoked() -> bool:
            return leases.isdisjoint(await root.leases())

        await eventually(are_revoked)


FORKING_PROGRAM = """
import multiprocessing, sys, threading
from pydantic import BaseModel
from recipes.sync import Service

class Settings(BaseModel):
    price: int = 1

svc = Service("shop", namespace=sys.argv[1], ttl=600)
settings = svc.config("config/shop", Settings, default=Settings())
shipped = threading.Event()

@svc.task(timeout=60)
def ship() -> None:
    shipped.set()

def child() -> None:
    settings.wait_for(lambda one: one.price == 20, timeout=60)
    with svc.lock("locks/door", timeout=60):
        svc.publish("orders", "from the child")
        ship.enqueue()

with svc:
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert process.exitcode == 0 and shipped.wait(60)
"""


@needs_fork
@pytest.mark.only_warnings
async def test_forked_child_works_with_the_role_of_its_service(secured):
    shop = await add_shop(secured, RecipeUse("publish", "orders"), RecipeUse("write", "locks/"))
    async with secured.root.client() as root:
        await ConfigStore(root, SETTINGS).publish({"price": 20})
        command = [sys.executable, "-c", FORKING_PROGRAM, secured.namespace]
        await asyncio.to_thread(subprocess.run, command, env=os.environ | shop.env, check=True)
        assert await Topic(root, "orders").trim(keep=0) == 1
        for prefix in ("locks/", "services.processes/"):
            assert not await root.range(prefix, prefix=True)


@pytest.mark.only_warnings
async def test_inbox_claims_each_job_and_message_once_with_the_role_of_its_service(secured, tmp_path: Path):
    shop = await secured.add_user("shop")
    svc = shop.service("shop")
    engine, metadata = create_engine(f"sqlite:///{tmp_path / 'shop.db'}"), MetaData()
    inbox = Inbox(svc, engine, metadata=metadata, strict=True)
    metadata.create_all(engine)
    claims: dict[str, list[bool]] = {}

    def claim_twice(name: str, item: Any) -> None:
        found = []
        for _ in range(2):
            with engine.begin() as connection:
                found.append(inbox.claim(connection, item))
        claims[name] = found

    @svc.task(timeout=60)
    def ship(job: sync.Job, name: str) -> None:
        claim_twice(name, job)

    @svc.subscribe("orders", replay=True, timeout=60)
    def count(name: str, delivery: sync.Delivery) -> None:
        claim_twice(name, delivery)

    await secured.grant_service(shop, svc)
    async with secured.root.client() as root, svc:
        await ship.enqueue("job")
        await ship.options(debounce="order", delay=0.001).enqueue("debounced job")
        await Topic(root, "orders").publish("message")
        await eventually(lambda: len(claims) == 3)
    engine.dispose()
    assert claims == {name: [True, False] for name in ("job", "debounced job", "message")}
