"""A role that covers only one team's recipes sees those in every list, and can pause only its own queues."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import pytest

from recipes.ctl.console.options import Options
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.sync import Client, ConfigStore, Cron, Lock, Once, Queue, Registry, Topic, Work
from tests.recipes.ctl.console.form_client import Form, FormClient
from tests.recipes.ctl.inventory.guarded_cluster import GuardedCluster, cluster  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.one_server_suffices]

LISTS = [
    ("queue", "queue", "/queues"),
    ("work", "work", "/work"),
    ("topic", "topics", "/topics"),
    ("service", "services", "/services"),
    ("service", "workers", "/workers"),
    ("cron", "cron", "/timetables"),
    ("lock", "locks", "/locks"),
    ("config-editor", "config list", "/configurations"),
    ("once", "once", None),
    ("partitioner", None, "/partitions"),
]
"""The recipe, its command and its page."""


@pytest.fixture(scope="module")
def team(cluster: GuardedCluster) -> Iterator[GuardedCluster]:  # noqa: F811
    """One of each recipe named ``ours-RECIPE``, which the user ``team`` may use, and one named ``theirs-RECIPE``."""
    cluster.run("role add team")
    cluster.add_user("team")
    for recipe, _, _ in LISTS:
        cluster.run(f"role grant-recipe team {recipe} ours-{recipe}")
    with Client(cluster.endpoint, user="root", password="pw", timeout=60) as kv:
        for owner in ("ours", "theirs"):
            Queue(kv, f"{owner}-queue").put("a")
            kv.put(f"work/{owner}-work/workers/w", "")
            Work(kv, f"{owner}-work").submit("a")
            Topic(kv, f"{owner}-topic").publish("a")
            Cron(kv, f"{owner}-cron", 1).next(timeout=60)
            ConfigStore(kv, f"{owner}-config-editor").publish("{}", who="ann", why="a test")
            with Once(kv, f"{owner}-once"):
                pass
            kv.put(f"partitions/{owner}-partitioner/count", "1")
            record = {"host": "a", "pid": 1, "version": "1", "started": 0, "pools": [], "state": "running"}
            kv.put(f"services.processes/{owner}-service/0a/a", record)
        with (
            Registry(kv).register("ours-service", "10.0.0.1:80", ttl=600),
            Registry(kv).register("theirs-service", "10.0.0.2:80", ttl=600),
            Lock(kv, "ours-lock", ttl=600),
            Lock(kv, "theirs-lock", ttl=600),
        ):
            yield cluster


def test_kvctl_lists_only_the_recipes_that_the_role_may_read(team: GuardedCluster) -> None:
    for recipe, command, _ in LISTS:
        if command is not None:
            listed, _ = team.run(f"{command} -w json", user="team")
            assert f"ours-{recipe}" in listed, command
            assert "theirs" not in listed, command
    assert "grant-recipe ROLE queue theirs-queue" in team.run("queue pause theirs-queue", user="team", code=1)[1]


@pytest.mark.asyncio
async def test_console_lists_only_the_recipes_that_the_role_may_read(team: GuardedCluster) -> None:
    async with Console(ClusterAccess((team.endpoint,), timeout=60), Options(port=0)) as console:
        ann = FormClient(console.url)
        await ann.get("/")
        await ann.send(ann.form("/sign-in"), user="team", password="pw")
        for recipe, _, page in LISTS:
            if page is not None:
                await ann.get(page)
                assert ann.status == 200, page
                assert f"ours-{recipe}" in ann.text, page
                assert "theirs" not in ann.text, page

        await ann.get("/queues?queue=ours-queue")
        form = ann.form("/pause")
        await ann.send(form, do="pause")
        assert "by team" in ann.text
        await ann.send(Form("/pause?queue=theirs-queue", form.fields), do="pause")
        assert ann.status == 403
        assert "kvctl role grant-recipe ROLE queue theirs-queue" in ann.text
    queues = json.loads((await asyncio.to_thread(team.run, "queue -w json"))[0])
    assert [one["queue"] for one in queues if one["paused"]] == ["ours-queue"]
