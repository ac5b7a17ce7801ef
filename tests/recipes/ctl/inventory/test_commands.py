"""``kvctl metrics``, and how ``kvctl`` finds namespaces."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from urllib.request import urlopen

import pytest

from kvserver.system.processes import child_options, terminate
from recipes.ctl.command_tree import build
from recipes.sync import Client, Election, Lock, Queue, Registry
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.inventory.commands import kvctl
from tests.support.processes import NodeProcess, refusing_port
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.one_server_suffices]


@pytest.fixture(scope="module")
def shop() -> Iterator[str]:
    """A server with nothing but two services and a queue below ``shop/``."""
    with (
        EmbeddedNode() as node,
        Client(node.endpoint, namespace="shop/", timeout=60) as kv,
        Registry(kv).register("web", "10.0.0.5:80", ttl=600),
        Registry(kv).register("payments", "10.0.0.6:80", ttl=600),
    ):
        Queue(kv, "mail").put("to ada")
        yield node.endpoint


def test_kvctl_queue_suggests_a_similar_name_for_an_unknown_queue() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        Queue(kv, "fulfilment-service.ship").put("order 7")
        for command in (["ship"], ["retry", "ship"], ["fulfillment-service.ship"]):
            hint = f"found nothing named {command[-1]}: did you mean fulfilment-service.ship?\n"
            assert kvctl(node.endpoint, "queue", *command)[1].startswith(hint)
        for command in (["mail"], ["fulfilment-service.ship"], ["retry", "fulfilment-service.ship"]):
            assert not kvctl(node.endpoint, "queue", *command)[1]


@pytest.mark.parametrize(
    ("command", "output"),
    [
        (["retry"], "0 put back"),
        (["retry", "--waiting"], "0 retries are due now"),
        (["delete", "--dead"], "0 dead letters discarded"),
        (["resume"], "was not paused"),
    ],
)
def test_kvctl_queue_commands_warn_only_about_an_unknown_queue(shop: str, command: list[str], output: str) -> None:
    warning = "warning: queue post has no items and no consumers; check its name\n"
    assert kvctl(shop, "queue", *command, "post", "--namespace=shop/") == (f"post: {output}\n", warning)
    assert kvctl(shop, "queue", *command, "mail", "--namespace=shop/") == (f"mail: {output}\n", "")


@pytest.mark.processes
def test_kvctl_queue_commands_do_not_need_permission_to_look_for_the_queue() -> None:
    with NodeProcess(args=["--bcrypt-cost=4"]) as node:
        for setup in (
            "user add root --no-password",
            "user grant-role root root",
            "role add cleaner",
            "role grant-permission cleaner readwrite queues/mail/dead/ --prefix",
            "user add cleaner:secret",
            "user grant-role cleaner cleaner",
            "auth enable",
        ):
            kvctl(node.endpoint, *setup.split())
        output = kvctl(node.endpoint, "--user=cleaner:secret", "queue", "delete", "mail", "--dead")
        assert output == ("mail: 0 dead letters discarded\n", "")


@pytest.mark.parametrize("format", ["simple", "json"])
@pytest.mark.parametrize("group", ["topics", "queue", "cron", "once", "services", "work"])
def test_kvctl_subcommand_without_arguments_warns_in_a_pipe(shop: str, group: str, format: str) -> None:
    empty_list, _ = kvctl(shop, group, "unknown", "-w", format)
    parent, _ = build().find([group])
    subcommands = [child for child in parent.children if child.bare_is_name]
    assert subcommands
    for subcommand in subcommands:
        output, errors = kvctl(shop, group, subcommand.name, "-w", format)
        assert output == empty_list
        assert subcommand.use_line in errors


def test_kvctl_does_not_warn_about_a_queue_that_is_named_like_a_subcommand() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv:
        Queue(kv, "jobs").put("order 7")
        assert not kvctl(node.endpoint, "queue", "jobs")[1]


def test_kvctl_elections_says_that_it_may_list_locks_and_how_to_omit_them() -> None:
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, Election(kv, "leaders/shop/plan").lead():
        assert not kvctl(node.endpoint, "elections")[1]
        with Lock(kv, "seats/7"):
            listing, note = kvctl(node.endpoint, "elections")
            assert "seats/7" in listing
            assert "may be a lock" in note
            assert not kvctl(node.endpoint, "elections", "-w", "json")[1]
            listing, note = kvctl(node.endpoint, *note.partition("run: kvctl ")[2].split())
            assert ([line.split()[0] for line in listing.splitlines()[1:]], note) == (["leaders/shop/plan"], "")


def test_kvctl_elections_suggests_the_full_name_of_a_services_election() -> None:
    full_name = "leaders/dispatch/planner"
    with EmbeddedNode() as node, Client(node.endpoint, timeout=60) as kv, Election(kv, full_name).lead("north"):
        for name in ("planner", "dispatch", "dispatch/planner"):
            hint = f"found nothing named {name}: did you mean {full_name}?\n"
            assert kvctl(node.endpoint, "elections", name)[1] == hint
        assert "north" in kvctl(node.endpoint, "elections", full_name)[0]
        for quiet in ([full_name], ["other"], ["planner", "-w", "json"]):
            assert not kvctl(node.endpoint, "elections", *quiet)[1]


def test_empty_kvctl_listing_suggests_the_namespace_that_has_entries(shop: str) -> None:
    advice = "under shop/: use --namespace shop/ or set KVCTL_NAMESPACE\n"
    assert kvctl(shop, "services") == ("SERVICE  INSTANCES  UP\n", f"2 services {advice}")
    assert kvctl(shop, "services", "web")[1] == f"web is {advice}"
    assert kvctl(shop, "queue", "--namespace", "shop")[1] == f"1 queue {advice}"
    for quiet in (
        ["topics"],
        ["services", "other"],
        ["services", "-w", "json"],
        ["queue", "mail", "--namespace=shop/"],
    ):
        assert kvctl(shop, *quiet)[1] == ""


def test_kvctl_namespace_comes_from_the_environment_unless_the_flag_is_given(shop: str) -> None:
    assert "payments" in kvctl(shop, "services", KVCTL_NAMESPACE="shop/")[0]
    assert "mail" in kvctl(shop, "queue", KVCTL_NAMESPACE="shop/")[0]
    assert "payments" not in kvctl(shop, "services", "--namespace=", KVCTL_NAMESPACE="shop/")[0]


ITEMS = 'recipes_queue_items{name="mail",prefix="shop/",state="waiting"} 1.0'


def test_kvctl_metrics_without_listen_prints_once_and_exits(shop: str) -> None:
    assert ITEMS in kvctl(shop, "metrics")[0]
    assert ITEMS not in kvctl(shop, "metrics", "--namespace=other/")[0]
    assert "expected an address and a port" in kvctl(shop, "metrics", "--listen=here", code=128)[1]
    assert "cannot listen on" in kvctl(shop, "metrics", f"--listen={shop}", code=1)[1]
    assert kvctl(f"127.0.0.1:{refusing_port()}", "metrics", "--command-timeout=100ms", code=1)[0] == ""


@pytest.mark.processes
def test_kvctl_metrics_scrapes_do_not_read_the_store(shop: str) -> None:
    def fetch(url: str) -> str:
        with urlopen(url, timeout=60) as answer:
            return answer.read().decode()

    def reads() -> float:
        lines = fetch(f"http://{shop}/metrics").splitlines()
        (count,) = (float(line.split()[1]) for line in lines if line.startswith("etcd_mvcc_range_total "))
        return count

    command = [sys.executable, "-m", "recipes.ctl", "metrics", "--endpoints", shop, "--listen=127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **child_options(sys.executable)) as process:
        try:
            assert process.stdout is not None
            url = process.stdout.readline().split()[4]
            until(lambda: "\nrecipes_up 1" in fetch(url))
            before = reads()
            assert all(ITEMS in fetch(url) for _ in range(50))
            # A few reads are expected, because each client reads one key to be able to recognize its store later.
            assert reads() - before < 25
        finally:
            terminate(process)
    assert process.returncode == 0
