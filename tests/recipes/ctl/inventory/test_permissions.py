"""Each recipe runs for a user who may do exactly what ``kvctl role grant-recipe`` grants."""

from __future__ import annotations

import asyncio
import importlib
import io
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from pathlib import Path

import pytest
from pydantic import BaseModel

from examples import consumergroup
from kvserver.errors import Code
from recipes import (
    Cache,
    Client,
    ConfigStore,
    Cron,
    Fire,
    HotConfig,
    Limit,
    Queue,
    RateLimiter,
    Registry,
    Topic,
    Work,
)
from recipes._core.leases.session_source import ExclusiveSessionSource
from recipes.client.auth import Permission
from recipes.ctl.cli import main as kvctl
from recipes.ctl.inventory import permissions
from recipes.ctl.inventory.backlogs.topics import lost_by_group
from recipes.ctl.inventory.service_grants import grants_for
from recipes.errors import ClientError, ConfigInvalidError
from recipes.pubsub.keys import TopicKeys
from recipes.service.recipe_use import RecipeUse
from recipes.service.supervisor import LoopSupervisor
from recipes.service.worker_record import WorkerRecord
from tests.recipes.ctl.inventory.users import SECONDS_MAX, _numbers, as_user, guarded
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

__all__ = ["guarded"]

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]


def read_reference() -> dict[str, list[tuple[str, str]]]:
    """Return the access and the key patterns of each recipe, from the table of the reference page."""
    page = (Path(__file__).parents[4] / "docs/reference/permissions.md").read_text(encoding="utf-8")
    rows: dict[str, list[tuple[str, str]]] = {}
    for recipe, access, keys in re.findall(r"^\| `(.+?)` \| (\w+) \| (.+) \|$", page, re.MULTILINE):
        rows.setdefault(recipe, []).extend((access, pattern) for pattern in re.findall("`(.+?)`", keys))
    return rows


REFERENCE = read_reference()


EXAMPLES = [
    ("lock", "examples/lock", ["examples/result"]),
    ("election", "examples/election", []),
    ("rwlock", "examples/rwlock", ["examples/table"]),
    ("semaphore", "examples/semaphore", []),
    ("barrier", "examples/barrier", []),
    ("doublebarrier", "examples/doublebarrier", []),
    ("latch", "examples/latch", []),
    ("counter", "examples/visits", ["examples/orders", "examples/orders/operation"]),
    ("once", "examples-migration", []),
    ("queue", "examples-mail", []),
    ("group", "examples", []),
    ("partitioner", "examples", []),
]
"""The example of each, the name that it uses, and keys of its own."""


@pytest.mark.asyncio
@pytest.mark.parametrize(("recipe", "name", "own"), EXAMPLES)
async def test_each_example_runs_with_its_recipes_permissions_and_is_denied_with_one_missing(
    guarded: NodeProcess, recipe: str, name: str, own: list[str]
) -> None:
    granted = [*permissions.permissions(recipe, name), *(Permission("readwrite", key.encode()) for key in own)]
    main = importlib.import_module(f"examples.{recipe}").main
    async with as_user(guarded, granted) as kv:
        await main(kv)
    async with as_user(guarded, granted[1:]) as kv:
        with pytest.raises(ClientError, match="permission denied"):
            await main(kv)


@pytest.mark.asyncio
@pytest.mark.parametrize(("recipe", "name", "own"), EXAMPLES)
async def test_each_example_runs_with_permissions_granted_on_a_name_prefix(
    guarded: NodeProcess, recipe: str, name: str, own: list[str]
) -> None:
    namespace = f"prefix-{recipe}/"
    granted = permissions.permissions(recipe, prefix_of(name), namespace=namespace)
    async with as_user(
        guarded, [*granted, *(Permission("readwrite", (namespace + key).encode()) for key in own)]
    ) as kv:
        await importlib.import_module(f"examples.{recipe}").main(kv.namespaced(namespace))


def prefix_of(name: str) -> str:
    """Return the prefix that covers a name: its first segment, which is all of a name without slashes."""
    return name.partition("/")[0] + "/"


async def use_topic(kv: Client, root: Client) -> None:
    await consumergroup.main(kv.namespaced(""))


async def use_cron(kv: Client, root: Client) -> None:
    cron = Cron(kv, "job", 1, retry=True)
    times = [fire.time async for fire in _first(cron, 2)]
    assert len(set(times)) == 2


async def _first(fires: AsyncIterator[Fire], number: int) -> AsyncIterator[Fire]:
    """Yield the first of them; asking for the next one ends a run."""
    async for fire in fires:
        yield fire
        number -= 1
        if not number:
            return


@pytest.mark.asyncio
async def test_cron_job_runs_under_an_older_role_that_may_not_write_worker_records(guarded: NodeProcess) -> None:
    granted = [one for one in permissions.permissions("cron", "old") if not one.key.startswith(b"fires.workers/")]
    async with as_user(guarded, granted) as kv:
        cron, times = Cron(kv, "old", 1), set()

        async def handler(fire: Fire) -> None:
            times.add(fire.time)
            if len(times) == 2:
                cron.stop()

        await cron.run(handler)
        assert len(times) >= 2


@pytest.mark.asyncio
async def test_cron_jobs_run_with_one_warning_if_their_role_may_not_record_schedule_changes(
    guarded: NodeProcess, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = ("moved", "moved-too")
    needed = [one for job in jobs for one in permissions.permissions("cron", job)]
    async with as_user(guarded, [one for one in needed if not one.key.startswith(b"fires.schedule/")]) as kv:
        for job in jobs:
            await kv.put(f"fires.last/{job}", "2020-01-01T00:00:01Z")
            await Cron(kv, job, 2).next(timeout=60)
    (warning,) = [message for message in caplog.messages if "schedule change" in message]
    assert "permission denied" in warning


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("recipe", "key", "hook", "create"),
    [
        ("queue", "queues/old/skip", "old", Queue),
        ("work", "queues/old/skip", "old", Work),
        ("topic", "topics.groups/old/g/begin", "old@g", Topic),
        ("topic", "topics.groups/old/g/begin", "old@g", lambda kv, name: Topic(kv, name).consume("g")),
    ],
    ids=["queue", "pool", "topic", "group"],
)
async def test_deleting_a_queue_or_topic_needs_no_permission_on_its_dead_letter_hook_queue(
    guarded: NodeProcess, recipe: str, key: str, hook: str, create: Callable[[Client, str], Queue | Work | Topic]
) -> None:
    granted = permissions.permissions(recipe, "old")
    earlier = [one for one in granted if b"on_dead_letter." not in one.key]
    async with as_user(guarded, granted) as kv, as_user(guarded, earlier) as old, as_user(guarded, []) as stranger:
        await kv.put(key, "1")
        await kv.put(f"queues/on_dead_letter.{hook}/skip", "1")
        with pytest.raises(ClientError, match="permission denied"):
            await create(stranger, "old").delete()
        assert await create(old, "old").delete() == 1
        assert await kv.get(key) is None
        await kv.put(key, "1")
        assert await create(kv, "old").delete() == 2


async def use_work(kv: Client, root: Client) -> None:
    pool = Work(kv, "pool")
    async with pool.view() as view, pool.worker("w1") as worker:
        jobs = [await pool.submit("a"), await pool.submit("b", worker="w1")]
        for _ in jobs:
            async with await worker.next(timeout=30) as job:
                await job.report(0.5)
                job.set_result("done")
        assert [await pool.result(job, timeout=30) for job in jobs] == [b"done"] * 2
        assert set(view.workers) <= {"w1"}


async def run_until_hook_is_called(run: Callable[..., Awaitable[object]]) -> None:
    """Run a handler that always fails, until the hook for dead letters has been called."""
    letters: list[object] = []

    async def fail(item: object) -> None:
        raise ValueError("by the test")

    running = asyncio.ensure_future(run(fail, on_dead_letter=letters.append))
    await eventually(lambda: letters or running.done())
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    assert letters


async def use_work_with_hook(kv: Client, root: Client) -> None:
    pool = Work(kv, "hooked-pool", max_tries=1)
    await pool.submit("a")
    await run_until_hook_is_called(pool.run)


async def use_topic_with_hook(kv: Client, root: Client) -> None:
    topic = Topic(kv, "hooked")
    await kv.txn(then=[await topic.prepare_publish("a")])
    async with topic.consume("audit", max_tries=1) as member:
        await run_until_hook_is_called(member.run)


async def use_service(kv: Client, root: Client) -> None:
    async with Registry(kv).register("payments", "10.0.0.1:80") as registration:
        await registration.update(status="draining")


async def use_worker_record(kv: Client, root: Client) -> None:
    session = ExclusiveSessionSource(kv, 60)
    record = WorkerRecord(kv, "payments", session, list, [])
    record.start(LoopSupervisor(kv, "payments"))
    await eventually(lambda: root.range("services.processes/payments/", prefix=True))
    await record.close()
    await session.close()


async def use_discovery(kv: Client, root: Client) -> None:
    async with Registry(root).register("payments", "10.0.0.1:80"), Registry(kv).discover("payments") as payments:
        await payments.wait_for(lambda view: len(view.available) == 1)


async def use_cache(kv: Client, root: Client) -> None:
    await root.put("colours/a", "red")
    async with Cache(kv, "colours") as cache:
        assert cache["colours/a"].text == "red"


class Settings(BaseModel):
    size: int = 4


async def use_config(kv: Client, root: Client) -> None:
    async with HotConfig(kv, "config/app", model=Settings, default=Settings()) as config:
        version = await ConfigStore(root, "config/app").publish('{"size": 5}', who="root", why="a test")
        await config.wait_for(lambda _: config.version == version)
        await root.put("config/app", '{"size": "large"}')
        await config.wait_refused()


@pytest.mark.asyncio
async def test_start_that_fails_after_a_bad_edit_names_the_missing_grant(guarded: NodeProcess) -> None:
    async def error_after_bad_edit(granted: str, key: str) -> str:
        async with as_user(guarded, permissions.permissions("config", granted)) as kv:
            async with HotConfig(kv, key, model=Settings, default=Settings()) as running:
                await root.put(key, '{"size": "large"}')
                await running.wait_refused()
                if granted == key:
                    await eventually(running.store.refusals)
            try:
                async with running:
                    return ""
            except ConfigInvalidError as error:
                return "\n".join(error.__notes__)

    async with Client(guarded.endpoint, user="root", password="root") as root:
        assert "needs `kvctl role grant-recipe ROLE config bad/a`" in await error_after_bad_edit("bad/", "bad/a")
        assert await error_after_bad_edit("bad/b", "bad/b") == ""


async def use_config_editor(kv: Client, root: Client) -> None:
    store = ConfigStore(kv, "config/edited")
    first = await store.publish('{"size": 5}', who="ann", why="a test")
    await store.publish('{"size": 6}', who="ann", why="a test")
    await store.rollback(first, who="ann", why="a test")
    assert len(await store.history()) == 3


async def use_limit(kv: Client, root: Client) -> None:
    limit = Limit(kv, "login", 2, per=3600)
    assert [await limit.allow("ada") for _ in range(3)] == [True, True, False]


async def use_ratelimiter(kv: Client, root: Client) -> None:
    async with RateLimiter(kv, "mails", 100) as limiter:
        await limiter.acquire()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("recipe", "name", "namespace", "use"),
    [
        ("topic", "orders", "examples/consumergroup/", use_topic),
        ("topic", "hooked", "", use_topic_with_hook),
        ("cron", "job", "", use_cron),
        ("work", "pool", "", use_work),
        ("work", "hooked-pool", "", use_work_with_hook),
        ("service", "payments", "", use_service),
        ("service", "payments", "", use_worker_record),
        ("discovery", "payments", "", use_discovery),
        ("cache", "colours", "", use_cache),
        ("config", "config/app", "", use_config),
        ("config-editor", "config/edited", "", use_config_editor),
        ("ratelimiter", "mails", "", use_ratelimiter),
        ("limit", "login", "", use_limit),
    ],
)
async def test_each_recipe_works_for_a_user_with_only_that_recipes_permissions(
    guarded: NodeProcess,
    recipe: str,
    name: str,
    namespace: str,
    use: Callable[[Client, Client], Coroutine[None, None, None]],
) -> None:
    async with (
        Client(guarded.endpoint, user="root", password="root") as root,
        as_user(guarded, permissions.permissions(recipe, name, namespace=namespace)) as kv,
    ):
        await use(kv, root)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("recipe", "name", "use"),
    [
        ("service", "payments", use_service),
        ("discovery", "payments", use_discovery),
        ("cache", "colours", use_cache),
        ("config-editor", "config/edited", use_config_editor),
        ("ratelimiter", "mails", use_ratelimiter),
        ("config", "config/app", use_config),
    ],
)
async def test_each_recipe_works_with_permissions_granted_on_a_name_prefix(
    guarded: NodeProcess, recipe: str, name: str, use: Callable[[Client, Client], Coroutine[None, None, None]]
) -> None:
    namespace = f"prefix-{recipe}/"
    async with (
        Client(guarded.endpoint, user="root", password="root", namespace=namespace) as root,
        as_user(guarded, permissions.permissions(recipe, prefix_of(name), namespace=namespace)) as kv,
    ):
        await use(kv.namespaced(namespace), root)


@pytest.mark.asyncio
async def test_config_reader_granted_both_a_prefix_and_a_name_can_store_its_schema_but_not_publish(
    guarded: NodeProcess,
) -> None:
    granted = [*permissions.permissions("config", "both/"), *permissions.permissions("config", "both/app")]
    async with as_user(guarded, granted) as kv, HotConfig(kv, "both/app", model=Settings, default=Settings()) as config:
        await eventually(lambda: kv.get("both/app@schema"))
        with pytest.raises(ClientError, match="permission denied"):
            await config.publish(Settings(size=9))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("name", "use"),
    [("trimmed", RecipeUse("publish", "trimmed")), ("eu.trimmed", RecipeUse("publish", "eu.", is_prefix=True))],
    ids=["name", "prefix"],
)
async def test_publishers_role_suffices_to_trim_a_topic_and_count_the_losses_of_its_groups(
    guarded: NodeProcess, name: str, use: RecipeUse
) -> None:
    async with Client(guarded.endpoint, user="root", password="root") as root:
        topic = Topic(root, name)
        async with topic.consume("audit"), topic.consume("billing"):
            pass
        await topic.publish("x")
    grants = grants_for([use], b"")
    async with as_user(guarded, [grant.permission for grant in grants]) as kv:
        assert await Topic(kv, name).trim(keep=0) == 1
        assert await lost_by_group(kv, TopicKeys(name), ["audit", "billing"]) == {"audit": 1, "billing": 1}
        assert await kv.txn(then=[await Topic(kv, name).prepare_publish("y")])


async def is_allowed(request: Awaitable[object]) -> bool:
    try:
        await request
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        return False
    return True


def documented_access(recipe: str, name: str, key: str) -> str:
    """Return the access to a key that the reference promises: "readwrite", "read" or ""."""
    found = set()
    for access, pattern in REFERENCE[recipe]:
        before, after = pattern.split("<name>")
        if name.endswith("/"):
            matches = key.startswith(before + name) and after != "@.."
        elif after.endswith(".."):
            matches = key.startswith(before + name + after.removesuffix(".."))
        else:
            matches = key == before + name + after
        if matches:
            found.add(access)
    return min(found, default="")


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["app", "app@", "app/"])
@pytest.mark.parametrize("recipe", permissions.RECIPES)
async def test_grant_recipe_allows_exactly_the_documented_access(guarded: NodeProcess, recipe: str, name: str) -> None:
    namespace = f"exact-{next(_numbers)}/"
    role = f"user{next(_numbers)}"
    async with Client(guarded.endpoint, user="root", password="root") as root:
        await root.auth.add_user(role, "pw")
        await root.auth.add_role(role)
        await root.auth.grant_role(role, role)
    command = ["role", "grant-recipe", role, recipe, name, "--namespace", namespace, "--user=root:root"]
    command += ["--endpoints", guarded.endpoint, f"--command-timeout={SECONDS_MAX}s", f"--dial-timeout={SECONDS_MAX}s"]
    errors = io.BytesIO()
    assert await asyncio.to_thread(kvctl, command, io.BytesIO(), io.BytesIO(), errors, {}) == 0
    assert (b"is read-only" in errors.getvalue()) == ((recipe, name) == ("config", "app/"))

    roots = {pattern.partition("<name>")[0] for _, pattern in REFERENCE[recipe]} | {""}
    ends = ["", "x", "/x", "@x"]
    if recipe.startswith("config"):
        ends += ["@schema", "@schemas", "@staged", "@history/1", "@refused/x"]
    keys = [start + stem + end for start in roots for stem in {name.rstrip("/"), f"{name}x"} for end in ends]
    async with Client(guarded.endpoint, user=role, password="pw", timeout=SECONDS_MAX) as outside:
        kv = outside.namespaced(namespace)

        async def tried(key: str) -> tuple[bool, ...]:
            return await is_allowed(kv.get(key)), await is_allowed(kv.put(key, "1")), await is_allowed(kv.delete(key))

        found = dict(zip(keys, await asyncio.gather(*map(tried, keys)), strict=True))
        assert not await is_allowed(outside.get(name))
    outcomes = {"": (False, False, False), "read": (True, False, False), "readwrite": (True, True, True)}
    assert found == {key: outcomes[documented_access(recipe, name, key)] for key in keys}


def test_recipe_permissions_reject_an_empty_name() -> None:
    with pytest.raises(ValueError, match="the name is empty"):
        permissions.permissions("config-editor", "", namespace="shop/")


@pytest.mark.asyncio
async def test_celery_beat_works_for_a_user_with_only_the_celery_beat_permissions(guarded: NodeProcess) -> None:
    app = pytest.importorskip("celery").Celery("shop", broker="memory://", set_as_current=False)
    app.conf.beat_schedule = {"poll": {"task": "poll", "schedule": 60}}
    scheduler = importlib.import_module("recipes.integrations.celery").Scheduler(app)
    async with as_user(guarded, permissions.permissions("celery-beat", "shop")) as kv:
        await kv.put("beats/shop/removed", '{"last_run": "2020-01-01T00:00:00Z", "next_run": "2020-01-02T00:00:00Z"}')
        scheduler._client = Client(guarded.endpoint, user=kv._core.config.user, password="pw", timeout=SECONDS_MAX)
        try:
            await asyncio.to_thread(scheduler.tick)
        finally:
            await asyncio.to_thread(scheduler.close)
        assert await kv.get("beats/shop/poll")
        assert not await kv.get("beats/shop/removed")


@pytest.mark.asyncio
async def test_put_with_ttl_succeeds_when_its_shared_lease_holds_a_key_the_user_may_not_write(
    guarded: NodeProcess,
) -> None:
    """Users who log in by certificate have no name in the client, so they compute the same shared leases."""
    async with (
        Client(guarded.endpoint, user="root", password="root") as root,
        as_user(guarded, permissions.permissions("lock", "seen")) as kv,
    ):
        await kv.put("seen/1", "1", ttl=3600)
        await root.put("foreign", "1", lease=(await kv.get("seen/1")).lease_id)
        assert await kv.put("seen/2", "1", ttl=3600)
        with pytest.raises(ClientError, match="permission denied"):
            await kv.put("foreign", "2", ttl=3600)


def test_every_recipe_has_a_permission_test() -> None:
    tried = {recipe for recipe, _, _ in EXAMPLES} | {"celery-beat"}
    rest = {"topic", "cron", "work", "service", "discovery", "cache", "config", "config-editor", "ratelimiter", "limit"}
    assert tried | rest == permissions.RECIPES.keys()


def test_permissions_for_a_recipe_name_ending_in_a_slash_cover_the_whole_prefix() -> None:
    below = permissions.permissions("lock", "jobs/")
    assert below == (Permission("readwrite", b"jobs/", b"jobs0"),)
    assert permissions.permissions("counter", "counts/") == (Permission("readwrite", b"counts/", b"counts0"),)
    assert permissions.permissions("queue", "mail", namespace="shop/")[0].key == b"shop/queues/mail/"
    with pytest.raises(ValueError, match="one of lock, election"):
        permissions.permissions("locks", "x")


def test_permissions_reference_matches_what_grant_recipe_grants() -> None:
    documented = {
        recipe: [(access, pattern.removesuffix("..").replace("<name>", "{}")) for access, pattern in rows]
        for recipe, rows in REFERENCE.items()
    }
    assert documented == {recipe: list(keys) for recipe, keys in permissions.RECIPES.items()}
