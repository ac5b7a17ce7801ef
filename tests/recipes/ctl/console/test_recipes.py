"""The pages about what applications do, beside the recipes themselves."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from pydantic import BaseModel, model_validator

from kvserver import __version__
from recipes import (
    Client,
    ConfigStore,
    Cron,
    Election,
    Flag,
    HotConfig,
    Lock,
    Once,
    Partitioner,
    Queue,
    Registry,
    RWLock,
    Semaphore,
    Service,
    Status,
    Topic,
    Work,
)
from recipes.config.reporting import reports
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.services import instances
from recipes.jobs.cron.run_report import RunReport
from tests.recipes.ctl.console.form_client import FormClient
from tests.recipes.pubsub.groups import revoke_retry_requests
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60
TIME = r"20\d\d-\d\d-\d\d \d\d:\d\d:\d\d UTC"

Open = Callable[..., Awaitable[str]]


@pytest.fixture
def look(ann: FormClient, namespace: str) -> Open:
    """Opens a page for the test's namespace, and answers what a person reads there."""

    async def look(path: str, **arguments: str) -> str:
        arguments["in"] = namespace
        await ann.get(path + "?" + "&".join(f"{name}={quote(value)}" for name, value in arguments.items()))
        assert ann.status == 200, ann.text
        return ann.text

    return look


async def test_every_console_recipe_page_has_an_empty_state(look: Open) -> None:
    for path, words in (
        ("/services", "No service is registered here"),
        ("/locks", "No locks are held"),
        ("/queues", "There are no queues yet"),
        ("/topics", "Nothing was published yet"),
        ("/work", "No program uses the Work recipe yet"),
        ("/timetables", "No cron job has run yet"),
        ("/partitions", "There are no partitioned groups yet"),
        ("/configurations", "No configuration with a history was found"),
    ):
        assert words in await look(path)


async def test_console_overview_alerts_on_dead_letters_and_services_that_are_not_up(
    kv: Client, ann: FormClient, look: Open, namespace: str
) -> None:
    queue = Queue(kv, "mail", max_tries=1)
    await queue.put("to ada")
    async with (
        queue.consumer(ttl=600) as jobs,
        Registry(kv).register("web", "10.0.0.5:80", status="down", ttl=600),
    ):
        await (await jobs.claim(timeout=SECONDS)).nack("no such user")
        page = await look("/")
        assert f"1 dead letter in mail of {namespace} Check the errors" in page
        assert [link for link in ann.links("/queues?") if link.endswith("&queue=mail")]
        assert f"Service web of {namespace} is not up" in page
        assert "1 service, 1 instance 1 queue" in page


async def test_console_pages_list_the_namespaces_that_applications_use(
    endpoint: str, ann: FormClient, look: Open
) -> None:
    async with (
        # Pages list only the first few namespaces, so this name must sort before those of other tests.
        Client(endpoint, namespace="0-shop/", timeout=SECONDS) as shop,
        Registry(shop).register("web", "10.0.0.5:80", ttl=600),
        Lock(shop, "jobs/nightly", ttl=600),
        Election(shop, "scheduler", ttl=600).lead("ann"),
    ):
        await ann.get("/")
        assert "Namespace 0-shop/ 1 service, 1 instance 2 locks and elections" in ann.text
        assert "1 service in 0-shop/" in await look("/services")
        assert ann.links("/services?in=0-shop/")


async def test_claimed_job_is_shown_in_progress_with_its_age(
    kv: Client, look: Open, console: Console, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = Work(kv, "thumbnails")
    await work.submit("cat.png")
    await work.queue.put("tomorrow.png", delay=86_400)
    async with work.worker("ada", ttl=600) as ada:
        job = await ada.next(timeout=SECONDS)
        await console._visitors.anonymous.monitor.refresh()
        monkeypatch.setattr("recipes.ctl.console.revision_ages.time", SimpleNamespace(time=lambda: time.time() + 7200))
        page = await look("/queues", queue="thumbnails")
        assert "0 queued, 1 delayed, 1 running" in page
        assert re.search(f"{job.id} (more than )?2 h ago", page)
        assert "thumbnails OK 0 – 1 0 1 0 0" in await look("/queues")
        await job.report(0.5)
        assert re.search(f"ada {job.id} (more than )?2 h ago 50%", await look("/work", pool="thumbnails"))


async def test_services_page_shows_instances_and_their_status(kv: Client, look: Open) -> None:
    registry = Registry(kv)
    async with (
        registry.register("payments", "10.0.0.5:80", instance_id="a", metadata={"zone": "eu"}, tags=["gpu"], ttl=600),
        registry.register("payments", "10.0.0.6:80", instance_id="b", status="draining", ttl=600),
    ):
        await kv.put("services/payments/broken", "{")
        assert "payments 2 not up 3" in await look("/services")
        page = await look("/services", service="payments")
        assert "10.0.0.5:80 up – gpu, zone=eu 1 a" in page
        assert "10.0.0.6:80 draining" in page
        assert "unreadable" in page
        assert "of 10 min left" in page


async def test_console_drains_and_undrains_a_service_instance(kv: Client, ann: FormClient, look: Open) -> None:
    async with Registry(kv).register("web", "10.0.0.5:80", instance_id="a", ttl=600) as registration:
        await look("/services", service="web")
        await ann.send(ann.form("/services"), status="draining")
        assert "a is draining: it finishes its requests in flight" in ann.text
        assert "draining set manually" in ann.text
        assert registration.instance.status is Status.DRAINING
        await registration.update(metadata={"zone": "eu"}, timeout=SECONDS)
        deleted = await kv.delete("services/web/a")
        async with kv.watch("services/web/a", start_revision=deleted.revision + 1) as changes:
            # Wait until the instance has written its record again.
            await changes.next(SECONDS)
        (stored,) = await instances(kv, "web")
        assert stored.instance is not None
        assert (stored.instance.status, stored.instance.metadata["zone"]) == (Status.DRAINING, "eu")
        await look("/services", service="web")
        await ann.send(ann.form("/services"), status="up")
        assert "a accepts requests again" in ann.text
        assert registration.instance.status is Status.UP
        await ann.send(ann.form("/services"), status="sideways")
        assert ann.status == 400


async def test_console_reports_an_instance_that_does_not_confirm_a_drain(
    kv: Client, ann: FormClient, look: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.ctl.operations.instance_status.RESPONSE_SECONDS_MAX", 0.1)
    async with Registry(kv).register("web", "10.0.0.5:80", instance_id="a", ttl=600):
        [record] = await kv.range("services/web/a")
    # No process watches this copy of the record, as if its instance had stalled.
    lease_id = await kv.grant_lease(600)
    await kv.put(record.key, record.value, lease=lease_id)
    await look("/services", service="web")
    await ann.send(ann.form("/services"), status="draining")
    await kv.revoke_lease(lease_id)
    assert "a did not confirm the request" in ann.text


async def test_locks_page_releases_a_lock_after_confirmation(
    kv: Client, connect: Callable[[], Awaitable[Client]], ann: FormClient, look: Open
) -> None:
    other = await connect()
    async with (
        Lock(kv, "jobs/nightly", ttl=600, owner="ann", on_lost="event") as held,
        Election(kv, "reports", ttl=600).lead("10.0.0.5:80"),
        Semaphore(kv, "api", 2, ttl=600, owner="one"),
        Semaphore(kv, "api", 2, ttl=600, owner="two"),
        RWLock(kv, "db", ttl=600, owner="reader").read_lock(),
        RWLock(kv, "db", ttl=600, owner="reader too").read_lock(),
        Once(kv, "setup", ttl=600),
    ):
        wanted = [
            Lock(other, "jobs/nightly", ttl=600, owner="bob"),
            Semaphore(other, "api", 2, ttl=600, owner="three"),
            RWLock(other, "db", ttl=600, owner="writer").write_lock(),
        ]
        waiting = [asyncio.ensure_future(one.acquire()) for one in wanted]
        async with asyncio.timeout(SECONDS), kv.watch("", prefix=True, start_revision=held.fencing_token) as keys:
            seen: set[str] = set()
            while not {"bob", "three", "writer"} <= seen:
                seen.add((await anext(keys)).text)
        page = await look("/locks")
        assert "4 locks and elections, held now" in page
        assert f"jobs/nightly ann 1 {held.fencing_token} " in page
        assert "reports 10.0.0.5:80 0 " in page
        assert "api semaphore one and 1 other 1 " in page
        assert "db read-write lock reader and 1 other 1 " in page
        assert "1 lock or election, held now" in await look("/locks", find="night")
        assert "bob waits behind 1 other" in await look("/locks", lock="jobs/nightly")
        assert "Remove waiter" in ann.text
        await ann.send(ann.form("/locks"))
        assert "Force-release jobs/nightly?" in ann.text
        await ann.send(ann.form("/locks"), sure="something else")
        assert "The name does not match" in ann.text
        assert not held.lost.is_set()
        await ann.send(ann.form("/locks"), sure="jobs/nightly")
        assert "Released jobs/nightly" in ann.text
        async with asyncio.timeout(SECONDS):
            await waiting[0]
            await held.lost.wait()
    await asyncio.gather(*waiting)
    for one in wanted:
        await one.release()


async def test_locks_page_marks_the_leaders_of_services(kv: Client, look: Open) -> None:
    async with Election(kv, "leaders/shop/plan", ttl=600).lead("ann"):
        assert "leaders/shop/plan leader ann" in await look("/locks")


async def test_locks_page_shows_a_lock_that_waits_for_a_longer_name(kv: Client, look: Open) -> None:
    outer = Lock(kv, "orders", ttl=600, owner="bob")
    async with Lock(kv, "orders/7", ttl=600, owner="ann"):
        waiting = asyncio.ensure_future(outer.acquire())
        await eventually(outer.waiters)
        assert "orders a lock under this name 1 " in await look("/locks")
        assert "bob waits" in await look("/locks", lock="orders")
    await waiting
    await outer.release()


async def test_queues_page_shows_and_drops_dead_letters(kv: Client, ann: FormClient, look: Open) -> None:
    queue = Queue(kv, "mail", max_tries=1)
    await queue.put_many(["to <b>ada</b>", "to bob", "to cy", "to dan"], headers={"<u>": "<s>acme</s>"})
    async with queue.consumer(ttl=600, owner="mailer") as jobs:
        for _ in range(3):
            await (await jobs.claim(timeout=SECONDS)).nack("no such <i>user</i>\r\n  at line 2\n")
        await jobs.claim(timeout=SECONDS)
        assert "3 dead letters to review" in await look("/queues")
        page = await look("/queues", queue="mail")
        assert "mailer" in page
        letters = await queue.dead_letters()
        ids = [item.id for item in letters]
        for item in letters:
            shown = f"{item.id} {item.text} <u> ?: <s>acme</s>"
            assert re.search(f"{shown} {TIME} 1 no such <i>user</i> at line 2 Retry Drop", page)
        assert "user&lt;/i&gt;\n  at line 2</pre>" in ann.body
        await ann.send(ann.form("/queues"), retry=ids[0])
        assert "1 item requeued" in ann.text
        await ann.send(ann.form("/queues"), drop=ids[1])
        await ann.send(ann.form("/queues"))
        assert "1 item dropped" in ann.text
        await ann.send(ann.form("/queues"), drop="")
        assert "Drop all dead letters of mail?" in ann.text
        await ann.send(ann.form("/queues"), sure="mail")
        assert await queue.dead_letters() == []
        assert (await queue.stats()).ready == 2


async def test_topics_page_shows_the_dead_letters_of_a_consumer_group(kv: Client, look: Open) -> None:
    orders = Topic(kv, "orders")
    await orders.publish("order <1>")
    async with orders.consume("billing", shards=1, max_tries=1, ttl=600) as group:
        await (await group.next(timeout=SECONDS)).nack("declined\nby the bank")
        (letter,) = await group.dead_letters()
    row = f"{re.escape(letter.message.id)} order <1> {TIME} 1 declined by the bank"
    assert re.search(row, await look("/topics", topic="orders"))


async def test_topics_page_names_a_stuck_key_and_retries_it_now(kv: Client, ann: FormClient, look: Open) -> None:
    orders = Topic(kv, "orders")
    await orders.publish_many(["invoice <1>", "invoice <2>"], key="<b>acme</b>")
    async with orders.consume("billing", shards=1, ttl=600) as group:
        delivery = await group.next(timeout=SECONDS)
        await delivery.nack("status <410>", delay=3600)
        page = await look("/topics", topic="orders")
        assert re.search(r"2 messages are waiting for key '<b>acme</b>'.* Last error: status <410> invoice <1>", page)

        await ann.send(ann.form("/topics"), group="billing", now=delivery.message.id)

        assert "is retried now" in ann.text
        await (await group.next(timeout=SECONDS)).reject()
    assert re.search(r"orders 2 \S+ billing 1", await look("/topics"))
    await revoke_retry_requests(kv)


async def test_console_lists_per_worker_queues_under_their_worker_pool_and_not_on_the_queues_page(
    kv: Client, look: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.ctl.inventory.backlogs.queues.PAGE_KEYS", 2)
    work = Work(kv, "thumbnails")
    await Queue(kv, "mail@eu").put("not an inbox")
    for worker in ("ada", "ada", "ada", "ada-2"):
        await work.submit("cat.png", worker=worker)
    await kv.put("queues/thumbnails@idle/skip", "")
    async with work.worker("ada", ttl=600):
        page = await look("/queues")
        assert ("mail@eu" in page, "thumbnails@" in page) == (True, False)
        rows = (await look("/work", pool="thumbnails")).partition("Inbox Queued Running Dead letters ")[2]
        assert rows == "ada-2 not running 1 0 0 ada 3 0 0 "


@pytest.mark.parametrize("first_is", ["published", "put"])
async def test_console_config_page_shows_a_rejected_version_beside_the_version_still_in_use(
    kv: Client, look: Open, monkeypatch: pytest.MonkeyPatch, first_is: str
) -> None:
    store = ConfigStore(kv, "config/app", secrets=[("pin",)])
    await store.publish('{"size": 1, "pin": 987654}')
    if first_is == "put":
        await kv.put("config/app", '{"size": 1,  "pin": 987654}')
    async with HotConfig(kv, "config/app", model=dict[str, int], instance="web") as config:
        first = config.version
        assert f"Version {first} is active" in await look("/configurations", key="config/app")
        await kv.put("config/app", '{"size": "large"}')
        await eventually(store.refusals)
        (refusal,) = await store.refusals()
        monkeypatch.setattr(reports, "os", SimpleNamespace(getpid=lambda: 1))
        # Start a second process with the same instance name. The patch above gives it another PID.
        async with HotConfig(kv, "config/app", model=dict[str, int], instance="web"):
            await eventually(lambda: kv.get("config/app@refused/web/1"))
    page = await look("/configurations", key="config/app")
    assert f"Rejected by 2 processes. Version {refusal.version} was stored" in page
    assert f"2 processes rejected version {refusal.version} and kept version {first}" in page
    assert "On web (2)." in page
    assert re.search(f'processes: version {first} [^R]*"size": 1.* Rejected: version {refusal.version} .*large', page)
    assert "987654" not in page


async def test_config_page_lists_the_processes_of_each_service(
    kv: Client, look: Open, endpoint: str, namespace: str
) -> None:
    front, billing = (Service(name, endpoints=endpoint, namespace=namespace) for name in ("front", "billing"))
    front.config("app", dict[str, str], default={})
    billing.config("app", dict[str, int], default={})
    async with front, billing:
        version = await ConfigStore(kv, "app").publish({"size": "large"})
        rows = rf"billing \S+ {os.getpid()} default rejected size: .* front \S+ {os.getpid()} {version} current"

        async def is_listed() -> object:
            return re.search(rows, await look("/configurations", key="app"))

        await eventually(is_listed)
        assert f"Used by 1 process, rejected by 1: version {version}" in await look("/configurations", key="app")


async def test_config_pages_show_what_a_base_does_to_an_edit_and_to_a_process(
    kv: Client, ann: FormClient, look: Open, endpoint: str, namespace: str
) -> None:
    async def is_rejected() -> bool:
        return "rejected in common: size" in await look("/configurations", key="app")

    await kv.put("common", {"west": 1})
    await kv.put("common", {"west": 1, "size": "large"})
    await kv.put("app", {"west": 2})
    svc = Service("shop", endpoints=endpoint, namespace=namespace)
    svc.config("app", dict[str, int], default={}, base="common")
    async with svc:
        await eventually(is_rejected)
    await look("/configurations/publish", key="app")
    await ann.send(ann.form("/configurations/publish"), document='{"east": 1}', step="review")
    assert "common still supplies west" in ann.text


async def test_config_page_hides_the_secrets_of_a_canary_rollout(kv: Client, look: Open) -> None:
    store = ConfigStore(kv, "config/app", secrets=[("pin",)])
    await store.publish({"pin": "old-pin"})
    await store.stage({"pin": "new-pin"}, percent=10)
    page = await look("/configurations", key="config/app")
    assert ("old-pin" in page, "new-pin" in page, "<secret, changed>" in page) == (False, False, True)


async def test_cron_page_shows_exit_codes_and_output(kv: Client, look: Open) -> None:
    first, second = "2026-01-01T03:00:00Z", "2026-01-02T03:00:00Z"
    await kv.put(f"fires/backup/{first}", f"ada:1 x failed 2 {RunReport(first, 3, 'disk full').encode()}")
    await kv.put(f"fires/backup/{second}", f"bob:1 x ended 2 {RunReport(second, 0, '12 files').encode()}")
    page = await look("/timetables", job="backup")
    assert ("exit code 3" in page, "12 files" in page, "disk full" in page) == (True, True, False)
    assert "disk full" in await look("/timetables", job="backup", run=first)


async def test_console_shows_a_missed_cron_run(kv: Client, look: Open, namespace: str) -> None:
    await kv.put("fires.last/backup", "2026-01-01T03:00:00Z")
    await kv.put("fires/backup/2026-01-02T03:00:00Z", "- - missed")
    assert f"The last run of backup of {namespace} was missed" in await look("/")
    assert "1 recent run missed" in await look("/timetables")
    assert "missed: no process was available" in await look("/timetables", job="backup")


async def test_topic_pool_cron_and_partition_pages_show_current_state(kv: Client, look: Open) -> None:
    orders = Topic(kv, "orders")
    for number in range(3):
        await orders.publish(f"order {number}", key="<i>ada</i>", headers={"tenant": "<s>acme</s>"})
    async with orders.consume("billing", shards=1, ttl=600) as deliveries:
        await (await deliveries.next(timeout=SECONDS)).ack()
        assert "orders 3 " in await look("/topics")
        page = await look("/topics", topic="orders")
        assert re.search(r"billing ok \d+ s 2 0 0 0 1 of 1", page)
        assert "<i>ada</i> order 2" in page
        assert "<s>acme</s>" in page
    work = Work(kv, "thumbnails")
    await work.submit("cat.png")
    async with work.worker("ada", data="4 cores", ttl=600) as ada:
        await (await ada.next(timeout=SECONDS)).report(0.5, "resizing")
        assert "1 worker in 1 queue" in await look("/work")
        assert "50% 50% resizing" in await look("/work", pool="thumbnails")
    async with Cron(kv, "report", 3600, late=3600, retry=True, ttl=600) as cron:
        await cron.next(timeout=SECONDS)
        assert "report" in await look("/timetables")
        assert "running" in await look("/timetables", job="report")
    async with Partitioner(kv, "shards", 4, owner="node", settle=0, ttl=600) as partitioner:
        mine = [await partitioner.next(timeout=SECONDS) for _ in range(4)]
        assert "all owned" in await look("/partitions")
        assert "0, 1, 2, 3" in await look("/partitions", group="shards")
        for partition in mine:
            await partition.release()


BETA = Flag(percent=5, allow=["qa"])


@dataclass
class Flags:
    size: int = 1
    beta: Flag = BETA
    more: dict[str, Flag] = field(default_factory=dict)


async def test_config_page_toggles_a_feature_flag_and_sets_its_percentage(
    kv: Client, ann: FormClient, look: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.ctl.console.pages.configurations.REFUSAL_SECONDS", 0.001)
    await kv.put("app", '{"more": {"<b>": {}}}')
    async with HotConfig(kv, "app", model=Flags) as config:
        await eventually(config.store.schema)
        assert "beta Off % Set 1 allowed more.<b> Off" in await look("/configurations", key="app")
        switch, percentage, *_ = ann.forms("/configurations")
        await config.update(size=2)
        await ann.send(switch)
        assert 'aria-checked="true"' in ann.body
        await ann.send(percentage, percent="12.5")
        await config.wait_for(lambda now: now.beta.percent == 12.5, timeout=SECONDS)
        assert (config.current.size, config.current.beta) == (2, Flag(True, 12.5, ["qa"]))
        await ann.send(percentage, percent="101")
        assert "from 0 to 100" in ann.text
        await ann.send(switch, flag="size")
        assert ann.status == 404


class Renamed(BaseModel):
    size: int = 1
    beta: Flag = BETA

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: dict[str, object]) -> dict[str, object]:
        return {name.removeprefix("old_"): value for name, value in data.items()}


async def test_config_pages_say_what_only_a_validator_can_decide(kv: Client, ann: FormClient, look: Open) -> None:
    await kv.put("app", '{"old_size": 2}')
    async with HotConfig(kv, "app", model=Renamed) as config:
        await eventually(config.store.schema)
    assert "validator makes of the undeclared old_size." in await look("/configurations", key="app")

    await look("/configurations/publish", key="app")
    await ann.send(ann.form("/configurations/publish"), document='{"size": "big"}', step="review")
    assert "size: should be an integer (a validator of the application sees it first" in ann.text
    assert "would reject" not in ann.text


async def test_config_page_warns_that_a_flag_is_in_the_layout_that_no_process_reads(
    kv: Client, ann: FormClient, look: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.ctl.console.pages.configurations.REFUSAL_SECONDS", 0.001)
    await kv.put("app", '{"size": 2}')
    async with HotConfig(kv, "app", model=Flags, default=Flags(), tree=True) as config:
        await eventually(config.store.schema)
    assert "Note: the process that started last reads app as a tree" in await look("/configurations", key="app")
    switch, *_ = ann.forms("/configurations")
    await ann.send(switch)
    assert "Warning: the process that started last reads app as a tree" in ann.text


async def test_console_publishes_stages_and_rolls_back_a_config(kv: Client, ann: FormClient, look: Open) -> None:
    store = ConfigStore(kv, "config/app")
    first = await store.publish('{"size": 1}', who="ann", why="begin")
    assert "config/app" in await look("/configurations")
    async with HotConfig(kv, "config/app", model=dict[str, int], labels={"zone": "a"}) as config:
        await look("/configurations/publish", key="config/app")
        await ann.send(ann.form("/configurations/publish"), document='{"size": ', step="review")
        assert "cannot be read" in ann.text
        await ann.send(ann.form("/configurations/publish"), document='{"size": 2}', why="more", step="review")
        assert '- "size": 1 + "size": 2' in ann.text
        await store.publish('{"size": 5}', who="bob")
        await ann.send(ann.form("/configurations/publish"), step="publish")
        assert ann.status == 409
        assert "by bob was published while you were editing" in ann.text
        await ann.send(ann.form("/configurations/publish"), step="publish")
        assert "Published." in ann.text
        await config.wait_for(lambda now: now["size"] == 2, timeout=SECONDS)
        await look("/configurations/publish", key="config/app")
        await ann.send(ann.form("/configurations/publish"), document='{"size": 3}', labels="zone=a", step="publish")
        assert "Canary rollout" in ann.text
        await config.wait_for(lambda now: now["size"] == 3, timeout=SECONDS)
        await ann.send(ann.form("/configurations"), do="promote")
        await ann.send(ann.form("/configurations"))
        assert "Promoted to all instances" in ann.text
        current = await store.current()
        assert current is not None
        assert (current.document, current.action.value) == ('{"size": 3}', "promote")
        await store.stage('{"size": 4}', labels={"zone": "a"})
        await config.wait_for(lambda now: now["size"] == 4, timeout=SECONDS)
        assert "ends the canary rollout" in await look("/configurations/publish", key="config/app", back=str(first))
        assert f'name="why" value="back to version {first}"' in ann.body
        await ann.send(ann.form("/configurations/publish"), step="publish")
        await config.wait_for(lambda now: now["size"] == 1, timeout=SECONDS)
        assert f"back to {first}" in await look("/configurations", key="config/app")


async def test_worker_pages_show_the_versions_of_the_service_and_of_the_library(
    kv: Client, ann: FormClient, endpoint: str, namespace: str
) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace, ttl=600, version="<b>2.4.1")
    svc.task(name="mail")(lambda: None)
    async with svc:
        await eventually(svc.workers)
        (worker,) = await svc.workers()
        for query in ("", f"&service=shop&worker={quote(worker.id)}"):
            page = await ann.get(f"/workers?in={quote(namespace)}{query}")
            assert "&lt;b&gt;2.4.1" in page
            assert __version__ in ann.text


async def test_worker_page_does_not_link_a_prefix_as_a_topic(ann: FormClient, endpoint: str, namespace: str) -> None:
    svc = Service("chat", endpoints=endpoint, namespace=namespace, ttl=600)
    svc.task(name="mail")(lambda: None)
    svc.subscribe("room.", prefix=True, broadcast=True)(lambda text: None)
    svc.subscribe("news", broadcast=True)(lambda text: None)
    async with svc:
        await eventually(svc.workers)
        (worker,) = await svc.workers()
        page = await ann.get(f"/workers?in={quote(namespace)}&service=chat&worker={quote(worker.id)}")
    assert "all topics with this prefix" in page
    assert "topic=news" in page
    assert "topic=room." not in page
