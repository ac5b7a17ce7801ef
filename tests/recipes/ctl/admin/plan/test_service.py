"""What a plan says about tasks, settings, locks, tables and roles is what the deploy then does."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import subprocess
import sys

import pytest
from pydantic import BaseModel

from recipes import Client, ConfigStore, Queue, Registry, Service, Topic
from recipes.errors import ConfigInvalidError
from recipes.service.worker_info import read_workers
from tests.recipes.ctl.admin.plan.deployment import TARGET, Site
from tests.recipes.ctl.inventory.guarded_cluster import cluster  # noqa: F401
from tests.support.processes import refusing_port
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


class Settings(BaseModel):
    price: int = 1


class NewSettings(Settings):
    currency: str


def mail(to: str) -> None:
    pass


def mail_with_subject(to: str, subject: str) -> None:
    pass


def tidy() -> None:
    pass


def worker(site, function=mail, *, task="shop.mail", name="shop"):
    svc = site.service(name)
    svc.task(name=task, keep=None)(function)
    return svc


def full_service(site, schedule="0 3 29 2 *"):
    svc = worker(site)
    svc.topic("sales", shards=1, keep_messages=10, keep_bytes=10_000, keep_seconds=3600)
    svc.subscribe("sales")(mail)
    svc.cron(schedule)(tidy)
    svc.locked("mail/{to}")(mail)
    svc.config("config/shop", Settings, default=Settings(), labels={"zone": "a"})
    return svc


async def store_calls(site):
    queue = Queue(site.kv, "shop.mail")
    await queue.put({"to": "ann"})
    await queue.put({"to": "bob"}, delay=0.001)
    stored = await asyncio.to_thread(worker(site).tasks["shop.mail"].schedule, "leap day", "0 3 29 2 *", args=["eve"])
    if asyncio.iscoroutine(stored):
        await stored


@pytest.mark.parametrize("site", ["async", "blocking"], indirect=True)
async def test_first_and_unchanged_deploys_need_no_decision_and_plans_write_nothing(site):
    async def plan(code):
        revision = (await site.kv.range("any")).revision
        findings = await site.plan(full_service(site), code=code)
        assert (await site.kv.range("any")).revision == revision
        assert site.warnings == {}
        return findings

    assert (await plan(0)).keys() == {"handler_added"}
    await Topic(site.kv, "sales").publish("sold")
    await site.kv.put("config/shop", '{"price": "high"}')
    assert "config_invalid" in await plan(7)
    await site.kv.delete("config/shop")
    async with site.running(full_service(site)):
        assert await site.plan(full_service(site), code=0) == {}
    await store_calls(site)
    assert await plan(0) == {}
    assert (await site.kvctl("plan", TARGET, "--strict"))[0] == 0
    assert (await site.kvctl("plan", TARGET))[1].endswith("\nService shop: no changes found.\n")


async def test_cron_schedule_changes_as_planned(site):
    await site.deploy(full_service(site))
    svc = full_service(site, "0 4 29 2 *")
    assert (await site.plan(svc, code=0))["schedule_changed"]["effect"].endswith("to '0 4 29 2 *' in UTC")
    async with site.running(svc):
        [process] = await read_workers(site.kv)
        assert "0 4 29 2 *" in [one.schedule for one in process.handlers]


async def test_calls_that_do_not_fit_the_signature_are_dead_lettered(site):
    await store_calls(site)
    await Queue(site.kv, "shop.mail").put({"to": "cat", "subject": "fits"}, id="fitting")
    svc = worker(site, mail_with_subject)
    findings = await site.plan(svc, code=7)
    assert "2 of 3 unfinished jobs (subject: Field required)" in findings["jobs_invalid"]["effect"]
    assert "fitting" in await site.follow(findings["jobs_invalid"])
    assert "leap day" in await site.follow(findings["schedules_invalid"])
    async with site.running(svc):
        await site.wait_for_count("queues/shop.mail/dead/", 2)


async def test_large_backlog_is_sampled_beyond_its_head(site, monkeypatch):
    monkeypatch.setattr("recipes.ctl.admin.plan.sample.SAMPLE_ITEMS", 25)
    await Queue(site.kv, "shop.mail").put_many([{"to": "ann"}] * 40 + [{"\x1b[2J": 1}] * 40)
    assert 0 < (await site.plan(worker(site), code=7))["jobs_invalid"]["count"] < 25
    _, text, _ = await site.kvctl("plan", TARGET)
    assert "only a sample of 25 of 80 was read" in text
    assert "of a sample of 25 unfinished jobs" in text
    assert "[2J" in text
    assert "\x1b" not in text


async def test_renamed_task_strands_its_jobs_and_schedules(site, caplog):
    await store_calls(site)
    svc = worker(site, task="shop.send")
    findings = await site.plan(svc, code=7)
    assert (findings["jobs_stranded"]["count"], findings["schedules_stranded"]["count"]) == (2, 1)
    async with site.running(svc):
        await eventually(lambda: "waiting jobs (2) or stored schedules (1)" in caplog.text)
    await site.follow(findings["jobs_stranded"])
    await site.follow(findings["schedules_stranded"])
    assert await site.plan(svc, code=0) == {}


async def test_task_of_the_running_release_is_stranded_unless_another_service_runs_it(site):
    await Queue(site.kv, "letters").put({"to": "ann"}, delay=3600)
    async with site.running(worker(site, task="letters")):
        assert "jobs_stranded" in await site.plan(worker(site), code=7)
        async with site.running(worker(site, task="letters", name="post")):
            await site.plan(worker(site), code=0)


async def test_renamed_service_is_compared_with_its_old_name(site):
    await site.deploy(full_service(site))
    await store_calls(site)
    renamed = worker(site, task="store.mail", name="store")
    await site.plan(renamed, code=0)
    assert "--renamed-from" in site.unchecked["the previous release"]
    assert (await site.kvctl("plan", TARGET))[1].endswith("but 1 check is incomplete.\n")
    findings = await site.plan(renamed, "--renamed-from=shop", code=7)
    assert (findings["jobs_stranded"]["count"], findings["schedules_stranded"]["count"]) == (2, 1)
    assert "name='shop.mail'" in findings["jobs_stranded"]["remedy"]

    code, _, error = await site.kvctl("plan", TARGET, "--renamed-from=shpo")
    assert code == 128
    assert "'shpo'" in error

    remedied = worker(site, name="store")
    await site.plan(remedied, "--renamed-from=shop", code=0)
    async with site.running(remedied):
        await site.wait_for_count("queues/shop.mail/ready/", 0)


async def test_running_job_counts_because_the_deploy_may_interrupt_it(kv, endpoint):
    site = Site(kv, endpoint, is_blocking=False)
    await site.deploy(worker(site))
    removed = (await site.plan(worker(site, task="shop.send"), code=0))["handler_removed"]
    assert "jobs that are still enqueued" in removed["effect"]
    queue = Queue(site.kv, "shop.mail")
    await queue.put({"to": "ann"})
    started = asyncio.Event()
    finish = asyncio.Event()

    async def slow_mail(to: str) -> None:
        started.set()
        await finish.wait()

    async with worker(site, slow_mail):
        await eventually(started.is_set)
        assert (await site.plan(worker(site, mail_with_subject), code=7))["jobs_invalid"]["count"] == 1
        assert (await site.plan(worker(site, task="shop.send"), code=7))["jobs_stranded"]["count"] == 1
        finish.set()


async def test_service_that_has_lost_all_handlers_is_not_called_unchanged(site):
    await site.deploy(worker(site))
    await site.plan(site.service(), code=0)
    assert "task 'shop.mail'" in site.unchecked["the previous release"]


async def test_module_that_exits_does_not_pass_for_an_empty_plan(site, tmp_path, monkeypatch):
    (tmp_path / "exiting_app.py").write_text("raise SystemExit(0)")
    monkeypatch.syspath_prepend(tmp_path)
    code, _, error = await site.kvctl("plan", "exiting_app:svc")
    assert code == 128
    assert "SystemExit(0)" in error


async def test_plan_says_that_it_cannot_see_a_rollback_without_workers(site):
    async with site.running(worker(site, task="letters")), site.running(worker(site)):
        await site.wait_for_count("services.handlers/", 2)
    await site.plan(worker(site), code=0)
    assert "rolled back" in site.unchecked["the previous release"]


@pytest.mark.parametrize("kind", ["config_missing", "config_invalid"])
async def test_unusable_settings_fail_the_start_until_the_remedy_is_followed(site, kind):
    if kind == "config_invalid":
        await ConfigStore(site.kv, "config/shop").publish('{"price": 2}')
        async with site.running(full_service(site)):
            await eventually(lambda: site.kv.get("config/shop@schema"))
    svc = site.service()
    settings = svc.config("config/shop", NewSettings)
    finding = (await site.plan(svc, code=7))[kind]
    assert "the start would fail" in finding["effect"]
    with pytest.raises(ConfigInvalidError):
        await site.deploy(svc)
    await site.follow(finding, '{"currency": "EUR"}')
    await site.plan(svc, code=0)
    async with site.running(svc):
        assert settings.current.currency == "EUR"


async def test_invalid_base_falls_back_to_the_planned_version(site):
    await site.kv.put("config/all", '{"price": 2}')
    good = (await site.kv.get("config/all")).mod_revision
    await site.kv.put("config/all", '{"price": "high"}')
    svc = site.service()
    settings = svc.config("config/shop", Settings, default=Settings(), base="config/all")
    finding = (await site.plan(svc, code=7))["config_invalid"]
    assert finding["subject"] == "configuration config/all"
    assert f"would use version {good}," in finding["effect"]
    async with site.running(svc):
        assert settings.current.price == 2


async def test_remedy_ends_an_invalid_canary_rollout(site):
    await site.kv.put("config/shop", "{}")
    await ConfigStore(site.kv, "config/shop").stage('{"price": "high"}', labels={"zone": "a"})
    await site.follow((await site.plan(full_service(site), code=7))["config_invalid"])
    await site.plan(full_service(site), code=0)


async def test_lock_limit_changes_as_planned(kv, endpoint):
    site = Site(kv, endpoint, is_blocking=False)
    old, new = site.service(), site.service()
    locked = new.locked("mail/{to}", limit=2)

    @locked
    async def send(to: str) -> str:
        return "sent beside the old holder"

    await site.plan(new, code=0)
    assert "not held" in site.unchecked["lock 'mail/{to}'"]
    async with old:
        async with old.lock("mail/ann", limit=2), old.lock("mail/ann/drafts"):
            assert await site.plan(new, code=0) == {}
        async with old.lock("mail/ann", limit=3):
            assert "from 3 to 2" in (await site.plan(new, code=0))["lock_limit_changed"]["effect"]
            async with new:
                assert await send("ann")


@pytest.mark.parametrize("table", ["recipes_outbox", "recipes_outbox_id"])
async def test_missing_outbox_table_stops_the_relay(site, tmp_path, table):
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from recipes.integrations.sqlalchemy import Outbox

    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool)
    metadata = sqlalchemy.MetaData()
    svc = site.service()
    Outbox(svc, engine, metadata=metadata)
    metadata.create_all(engine)
    before = (tmp_path / "shop.db").read_bytes()
    await site.plan(svc, code=0)
    assert (tmp_path / "shop.db").read_bytes() == before
    metadata.tables[table].drop(engine)
    effect = (await site.plan(svc, code=7))["table_missing"]["effect"]
    async with site.running(svc):
        await eventually(lambda: effect in [problem.cause for problem in svc.health().problems])


async def test_missing_inbox_table_is_a_warning(site, tmp_path):
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from recipes.integrations.sqlalchemy import Inbox

    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sqlalchemy.NullPool)
    metadata = sqlalchemy.MetaData()
    svc = site.service()
    Inbox(svc, engine, metadata=metadata)
    await site.plan(svc, code=0)
    assert site.warnings["table_missing"]["effect"] == "the table recipes_inbox does not exist"

    metadata.create_all(engine)
    migrated = site.service()
    Inbox(migrated, engine, metadata=metadata)
    await site.plan(migrated, code=0)
    assert (site.warnings, site.advice) == ({}, {})


@pytest.mark.one_server_suffices
async def test_discovered_service_without_instances_is_not_checked(site):
    svc = site.service()
    for name in ("shop", "stock", "stocks"):
        svc.discover(name)
    async with Registry(site.kv).register("stocks", "10.0.0.5:80", ttl=60):
        await site.plan(svc, "--strict", code=0)
    assert site.unchecked.keys() == {"service 'stock'"}


@pytest.mark.one_server_suffices
async def test_discovered_service_needs_an_instance_that_its_view_would_pick(site):
    svc = site.service()
    svc.discover("stock")
    for tags in ([], ["us"], ["eu"], ["us", "gpu"]):
        svc.discover("prices", tags=tags)
    registry = Registry(site.kv)
    async with (
        registry.register("stock", "127.0.0.1:81", ttl=60, status="draining"),
        registry.register("prices", "127.0.0.1:82", ttl=60, tags=["us"]),
        registry.register("prices", "127.0.0.1:83", ttl=60, tags=["eu"], status="draining"),
    ):
        await site.plan(svc, "--strict", code=0)
    assert "draining or down" in site.unchecked.pop("service 'stock'")
    assert site.unchecked.keys() == {"service 'prices' with the tags eu", "service 'prices' with the tags gpu, us"}


@pytest.mark.one_server_suffices
async def test_change_that_breaks_earlier_calls_is_noted_without_waiting_jobs(site):
    async def unchecked(function):
        await site.plan(worker(site, function), "--strict", code=0)
        return site.unchecked.get("the later jobs of task 'shop.mail'", "")

    await site.deploy(worker(site))
    assert "requires subject, so" in await unchecked(mail_with_subject)
    assert "requires to, so" in await unchecked(tidy)
    assert await unchecked(lambda to, subject="", *copies: None) == ""
    assert await unchecked(lambda **fields: None) == ""


async def test_advice_names_risky_defaults_and_fails_no_pipeline(site):
    svc = full_service(site)
    svc.subscribe("news", broadcast=True)(mail)
    await site.plan(svc, "--strict", code=0)
    group = "group 'shop' of topic 'sales'"
    assert site.advice == {
        "handler_timeout": ["broadcast 'news'", "cron job 'shop.tidy'", group, "task 'shop.mail'"],
        "lock_timeout": ["lock 'mail/{to}'"],
    }
    assert "Advice:\n  broadcast 'news', cron job" in (await site.kvctl("plan", TARGET))[1]


async def test_explicit_arguments_silence_the_advice(site):
    svc = site.service()
    svc.task(timeout=None)(mail)
    svc.subscribe("sales", timeout=5)(mail)
    svc.subscribe("news", broadcast=True, timeout=None)(mail)
    svc.cron(60, timeout=None)(tidy)
    svc.locked("mail/{to}", timeout=None)(mail)
    svc.locked("tidy", skip=True)(tidy)
    svc.config("config/shop", Settings, default=Settings(), cache=None)
    await site.kv.put("config/prices", "{}")
    svc.config("config/prices", Settings)
    await site.plan(svc, code=0)
    assert site.advice == {}


async def test_unreachable_cluster_fails_the_plan(site, monkeypatch):
    svc = Service("shop", endpoints=f"127.0.0.1:{refusing_port()}")
    monkeypatch.setattr(TARGET.replace(":", "."), svc)
    assert (await site.kvctl("plan", TARGET, "--command-timeout=50ms", "--dial-timeout=50ms"))[:2] == (1, "")


@pytest.mark.processes
async def test_plan_finds_that_a_role_cannot_read_a_read_only_topic(cluster):  # noqa: F811
    await asyncio.to_thread(cluster.run, "role add viewer")
    await asyncio.to_thread(cluster.add_user, "viewer")
    async with Client(cluster.endpoint, user="root", password="pw", namespace="rooms/", timeout=60) as kv:
        root = Site(kv, cluster.endpoint, is_blocking=False, flags=("--user=root:pw",))
        site = Site(kv, cluster.endpoint, is_blocking=False, flags=("--user=viewer:pw",))
        svc = Service("viewer", endpoints=cluster.endpoint, namespace="rooms/")
        svc.topic("room.", prefix=True, read_only=True)
        finding = (await site.plan(svc, code=7))["permission_missing"]
        assert "listen prefix room." in finding["effect"]
        await root.follow(finding)
        assert await site.plan(svc, code=0) == {}


@pytest.mark.processes
async def test_plan_works_with_the_role_and_finds_what_it_lacks(cluster, caplog):  # noqa: F811
    await asyncio.to_thread(cluster.run, "role add shop")
    await asyncio.to_thread(cluster.add_user, "shop")
    async with Client(cluster.endpoint, user="root", password="pw", namespace="app/", timeout=60) as kv:
        root = Site(kv, cluster.endpoint, is_blocking=False, flags=("--user=root:pw",))
        site = Site(kv, cluster.endpoint, is_blocking=False, flags=("--user=shop:pw",))
        await root.plan(full_service(site), code=0)
        assert "root" in root.unchecked["the service's permissions"]

        # Create a new service, because the first one keeps the root credentials that its plan used.
        svc = full_service(site)
        finding = (await site.plan(svc, code=7))["permission_missing"]
        assert "configuration config/shop" in site.unchecked
        await root.follow(finding)
        await Topic(kv, "sales").publish("sold")
        assert (await site.plan(svc, code=7)).keys() == {"handler_added", "group_replays"}
        assert site.unchecked.keys() == {"the other groups of topic 'sales'", "the previous release"}
        await site.deploy(svc)
        assert "its role may not read whether another group" in caplog.text
        assert (await site.plan(svc, code=0), site.unchecked, site.warnings) == ({}, {}, {})

        await Queue(kv, "shop.mail").put({"to": "ann"})
        await Topic(kv, "sales").publish("sold")
        renamed = worker(site, task="shop.send")
        assert (await site.plan(renamed, code=7))["permission_missing"]["effect"].endswith("for: queue shop.send")
        async with site.running(renamed):
            await eventually(lambda: "may not read all keys that begin with app/queues/shop.send/" in caplog.text)
        assert (await site.plan(renamed, code=7)).keys() >= {"jobs_stranded", "messages_stranded"}

        assert "as root" in (await site.kvctl("plan", TARGET, "--renamed-from=post"))[2]

        post = worker(root, name="post")
        await root.plan(post, code=0)
        async with root.running(post):
            await post.tasks["shop.mail"].schedule("leap day", "0 3 29 2 *", args=["eve"])
            await root.wait_for_count("queues/shop.mail/ready/", 0)
            await eventually(lambda: kv.range("queues/shop.mail/waiting/", prefix=True))
            assert "schedules_stranded" not in await site.plan(renamed, code=7)
            assert "another service" in site.unchecked["task 'shop.mail'"]


@pytest.mark.processes
async def test_django_backend_checks_each_call_against_its_task(node, namespace, tmp_path):
    api = "django.tasks" if pytest.importorskip("django").VERSION >= (6,) else "django_tasks"
    app = "recipes.integrations.django"
    options = {"endpoints": node.endpoint, "namespace": namespace, "outbox": True}
    settings = {
        "INSTALLED_APPS": [app, f"{app}.outbox"],
        "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        "TASKS": {"default": {"BACKEND": f"{app}.TaskBackend", "OPTIONS": options}},
    }
    (tmp_path / "settings.py").write_text("\n".join(f"{name} = {value!r}" for name, value in settings.items()))
    (tmp_path / "jobs.py").write_text(f"from {api} import task\nprint('imported')\n@task()\ndef mail(to): pass\n")
    project = {"cwd": tmp_path, "env": os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}}

    async def run(*words, code=0):
        command = [sys.executable, "-m", *words]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=SECONDS_MAX, **project)
        assert done.returncode == code, done.stderr.decode()
        return done.stdout

    target = f"{api}:default_task_backend"
    assert b"django.default" in await run("recipes.ctl", "role", "grant-service", "site", target, "--dry-run")
    async with Client(node.endpoint, namespace=namespace, timeout=60) as kv:
        for task, args in (("jobs.mail", []), ("jobs.removed", []), ("jobs.mail", ["ann"])):
            await Queue(kv, "django.default").put({"task": task, "args": args, "kwargs": {}})
        plan = json.loads(await run("recipes.ctl", "plan", target, "-w", "json", "--command-timeout=60s", code=7))
        findings = {one["kind"]: one for one in plan["findings"]}
        assert findings["jobs_invalid"]["count"] == 2
        await run("django", *shlex.split(findings["table_missing"]["remedy"].split("'")[1])[1:])
        with (tmp_path / "settings.py").open("a") as file:
            file.write("\nfrom recipes.service.tasks import deferral\ndeferral.DEFERRAL_SECONDS = 0\n")
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "django", "kvworker", **project)
        try:
            await Site(kv, node.endpoint, is_blocking=True).wait_for_count("queues/django.default/dead/", 2)
        finally:
            process.kill()
            await process.wait()
