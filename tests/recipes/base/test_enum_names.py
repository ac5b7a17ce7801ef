"""An enum member keeps the keys that earlier releases gave it, and a warning advises the string with the same keys."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from enum import Enum, StrEnum
from queue import SimpleQueue

import pytest

from recipes import formats, sync
from recipes._base import enum_names
from recipes.integrations.django.channels import ChannelLayer
from tests.recipes.outbox.shop import Shop
from tests.support.waiting import SECONDS_MAX, until

MEMBER = Enum("Names", {"ORDERS": "orders"}, type=str).ORDERS
STR_ENUM_MEMBER = StrEnum("Names", {"ORDERS": "orders"}).ORDERS
FORMATTED = "Names.ORDERS"
VALUE = "orders"

# Each row has a statement that uses `name`, and a pattern for a key that it writes, with {} for the stored spelling.
STORED_FORMATTED = {
    "topic": ("svc.publish(name, 'x')", "topics/{}/"),
    "message id": ("svc.publish('t', 'x', id=name)", "topics/t/.*{}-00"),
    "header name": ("svc.publish('t', 'x', headers={name: 'a'})", r"topics/t/.*\?{}=a"),
    "header value": ("svc.publish('t', 'x', headers={'a': name})", r"topics/t/.*\?a={}"),
    "consumer group": ("enter(Topic(kv, 't').consume(name, shards=1))", "topics.groups/t/{}/"),
    "queue": ("Queue(kv, name).put('x')", "queues/{}/ready"),
    "id of a batch": ("Queue(kv, 'q').put_many(['x', 'y'], id=name)", "queues/q/ready/.*/{}-01"),
    "task": ("svc.task(name=name)(idle).enqueue()", "queues/{}/ready"),
    "pool": ("Work(kv, name).submit('x')", "queues/{}/ready"),
    "worker": ("enter(Work(kv, 'p').worker(name)); Work(kv, 'p').submit('x', worker=name)", "queues/p@{}/ready"),
    "cron job": ("svc.cron('@daily', name=name, timeout=60)(idle); enter(svc)", r"fires\.\w+/{}/"),
    "leader": ("svc.leader(name)(lead); enter(svc)", "leaders/shop/{}/"),
    "once": ("with Once(kv, name): pass", "once/{}/"),
    "group": ("enter(Group(kv, name).join('m'))", "groups/{}/m"),
    "partitioner": ("enter(Partitioner(kv, name, partitions=1))", "partitions/{}/count"),
    "owner": ("enter(Partitioner(kv, 'p', partitions=1, owner=name))", "partitions/p/members/{}-"),
    "limit": ("Limit(kv, name, calls=1, per=600).allow('k')", "limits.windows/{}/"),
    "rate limiter": ("enter(RateLimiter(kv, name, rate=100))", "limits/{}/"),
    "service": ("Service(name, **store).task(idle).enqueue()", "queues/{}.idle/"),
    "registration": ("enter(Registry(kv).register(name, 'a:1'))", "services/{}/"),
    "gRPC registration": ("enter(Registry(kv, format=formats.GrpcNaming()).register(name, 'a:1'))", "{}/"),
    "tree of settings": ("ConfigStore(kv, name, tree=True).publish({'a': 1})", "{}/a"),
}
STORED_AS_VALUE_WITH_FORMATTED_BOOKKEEPING = {
    "job id": ("svc.task(idle).options(id=name).enqueue()", "queues/shop.idle/ready/.*/{}$"),
    "settings": ("ConfigStore(kv, name).publish({'a': 1})", "{}$"),
}
STORED_ONLY_AS_VALUE = {
    "key": ("kv.put(name, 'x')", "{}$"),
    "lock": ("enter(Lock(kv, name))", "{}/"),
    "lock of a service": ("enter(svc.lock(name))", "{}/"),
    "read lock": ("enter(RWLock(kv, name).read_lock())", "{}/"),
    "semaphore": ("enter(Semaphore(kv, name, permits=1))", "{}/permits/"),
    "election": ("enter(Election(kv, name).lead())", "{}/"),
    "counter": ("Counter(kv, name).add(1)", "{}$"),
    "barrier": ("Barrier(kv, name).hold()", "{}$"),
    "member": ("enter(Group(kv, 'g').join(name))", "groups/g/{}$"),
    "instance id": ("enter(Registry(kv).register('s', 'a:1', instance_id=name))", "services/s/{}$"),
    "schedule": ("svc.task(idle).schedule(name, '@daily')", ".*/shop.idle/[a-z]+/{}$"),
    "ordering key": ("svc.publish('t', 'x', key=name)", r"topics/t/.*@{}\?"),
    "topic prefix": (
        "svc.topic(name, prefix=True, keep_messages=7); svc.publish('orders.eu', 'x')",
        "topics.buckets/{}.eu/policy",
    ),
}


def idle() -> None: ...


def lead(leadership: sync.Leadership) -> None:
    leadership.revoked.wait()


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    enum_names._warn_once.cache_clear()


@pytest.fixture
def svc(node, namespace) -> sync.Service:
    return sync.Service("shop", endpoints=node.endpoint, namespace=namespace)


@pytest.fixture
def assert_writes(node, namespace) -> Callable[[str, str, str], None]:
    numbers = itertools.count()

    def assert_writes(statement: str, name: str, pattern: str) -> None:
        """Run a statement in a namespace of its own, and wait for a key that matches."""
        store = {"endpoints": node.endpoint, "namespace": f"{namespace}{next(numbers)}/"}
        svc = sync.Service("shop", **store)
        with sync.Client(**store, timeout=60) as kv, ExitStack() as stack:
            names = {one: getattr(sync, one) for one in sync.__all__}
            names.update(kv=kv, svc=svc, store=store, enter=stack.enter_context, formats=formats, idle=idle, lead=lead)
            exec(statement, names, {"name": name})

            def keys() -> str:
                return "\n".join(item.key for item in kv.range("", prefix=True))

            until(lambda: re.search(f"^{pattern}", keys(), re.MULTILINE), keys)

    return assert_writes


def advised(caplog: pytest.LogCaptureFixture) -> str:
    """Return the string that the only warning advises. The warning must name both spellings."""
    (warning,) = caplog.messages
    assert repr(FORMATTED) in warning
    assert repr(VALUE) in warning
    return re.search(r"pass the string '(.+?)' instead", warning)[1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*STORED_FORMATTED, *STORED_AS_VALUE_WITH_FORMATTED_BOOKKEEPING])
def test_warning_advises_the_string_that_writes_the_same_key(kind, assert_writes, caplog):
    statement, pattern = (STORED_FORMATTED | STORED_AS_VALUE_WITH_FORMATTED_BOOKKEEPING)[kind]
    assert_writes(statement, STR_ENUM_MEMBER, pattern.format(VALUE))
    assert not caplog.messages

    key = pattern.format(FORMATTED if kind in STORED_FORMATTED else VALUE)
    assert_writes(statement, MEMBER, key)
    assert_writes(statement, advised(caplog), key)
    assert len(caplog.messages) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", STORED_ONLY_AS_VALUE)
def test_no_warning_where_only_the_value_is_stored(kind, assert_writes, caplog):
    statement, pattern = STORED_ONLY_AS_VALUE[kind]
    for member in MEMBER, STR_ENUM_MEMBER:
        assert_writes(statement, member, pattern.format(VALUE))
    assert not caplog.messages


def test_no_warning_for_the_headers_of_a_schedule_which_are_stored_as_values(svc, caplog):
    svc.task(idle).options(headers={"kind": MEMBER}).schedule("daily", "@daily")
    assert any(item.json()["headers"] == {"kind": VALUE} for item in svc.client.range("", prefix=True) if item.value)
    assert not caplog.messages


def test_no_warning_for_a_subscription_to_a_prefix_which_reads_the_value(svc, caplog):
    received = SimpleQueue()
    svc.subscribe(MEMBER, prefix=True, broadcast=True)(lambda text: received.put(text))
    with svc:
        svc.publish("orders.eu", "placed")
        assert received.get(timeout=SECONDS_MAX) == "placed"
    assert not caplog.messages


def test_advised_key_of_a_limit_keeps_its_count(svc, caplog):
    limit = svc.limit("logins", calls=1, per=600)
    assert limit.allow(STR_ENUM_MEMBER)
    assert limit.allow(MEMBER)
    assert not limit.allow(advised(caplog))


def test_prefix_of_a_channel_layer_is_warned_of_once(node, caplog):
    for prefix in MEMBER, STR_ENUM_MEMBER:
        ChannelLayer(node.endpoint, prefix=prefix)._router.get()
    assert advised(caplog) == FORMATTED


@pytest.mark.parametrize(
    "look_up",
    [lambda svc: svc.task(idle).status(MEMBER), lambda svc: sync.Work(svc.client, "pool").forget(MEMBER)],
    ids=["status", "result"],
)
def test_lookup_of_a_job_advises_the_value(svc, look_up, caplog):
    look_up(svc)
    assert advised(caplog) == VALUE


def test_advised_job_id_can_be_used_again_after_its_job(svc, caplog):
    runs = SimpleQueue()
    task = svc.task(name="report", timeout=60)(lambda text: runs.put(text))
    with svc:
        task.options(id=MEMBER).enqueue("first")
        assert runs.get(timeout=SECONDS_MAX) == "first"
        until(lambda: task.status(advised(caplog)) is None)
        task.options(id=advised(caplog)).enqueue("second")
        assert runs.get(timeout=SECONDS_MAX) == "second"


def test_service_is_still_called_by_name_after_following_the_advice(node, namespace, caplog):
    def assert_reachable(name: str, host: str) -> None:
        """Register the store's own HTTP port as an instance of a service, and call it through a URL with this host."""
        svc = sync.Service(name, endpoints=node.endpoint, namespace=namespace)
        svc.register(address=node.endpoint, drain=0)
        instances = svc.discover(name)
        client = svc.httpx(services=[name], trust_env=False)
        with svc:
            instances.wait_for(timeout=SECONDS_MAX)
            assert client.get(f"http://{host}/version").is_success

    # If routing breaks, the host goes to the system's resolver, so it is one that never leaves this machine.
    assert_reachable(Enum("Hosts", {"localhost": "localhost"}, type=str).localhost, "localhost")
    (warning,) = caplog.messages
    assert "use it as the host of each URL that now calls the service as 'localhost'" in warning
    name = re.search(r"pass the string '(.+?)' instead", warning)[1]
    assert_reachable(name, name)


@pytest.fixture
def shop(node, namespace, tmp_path) -> Iterator[Shop]:
    shop = Shop(f"sqlite:///{tmp_path / 'shop.db'}?timeout=60", endpoints=node.endpoint, namespace=namespace)
    yield shop
    shop.close()


def test_advised_topic_receives_its_backlog_and_the_events_of_an_outbox(shop, caplog):
    shop.svc.publish(MEMBER, "backlog")
    topic = advised(caplog)
    received = SimpleQueue()
    shop.svc.subscribe(topic, group="billing", replay=True, timeout=60)(lambda text: received.put(text))
    shop.publish("event", topic=topic)
    shop.svc.start()
    assert {received.get(timeout=SECONDS_MAX) for _ in range(2)} == {"backlog", "event"}


def test_outbox_stores_the_values_and_its_warnings_say_so(shop, caplog):
    shop.publish("first", "second", topic=MEMBER, key="k", headers={MEMBER: MEMBER})
    assert [message.partition(" is ")[0] for message in caplog.messages] == [
        "the topic name",
        "the header name",
        "the header value",
    ]
    assert all("an outbox, which stores 'orders', pass the one that your handlers" in one for one in caplog.messages)
    shop.svc.start()
    assert shop.drained(VALUE) == ["first", "second"]
    assert sync.Topic(shop.svc.client, VALUE).messages()[0].headers == {VALUE: VALUE}
