"""A ``(str, Enum)`` member stands for its value, but is refused as a name that earlier releases spelled otherwise."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from enum import Enum, StrEnum
from queue import SimpleQueue

import pytest

from recipes import formats, sync
from recipes.integrations.django.channels import ChannelLayer
from tests.recipes.outbox.shop import Shop
from tests.support.waiting import SECONDS_MAX, until

MEMBER = Enum("Names", {"ORDERS": "orders"}, type=str).ORDERS
STR_ENUM_MEMBER = StrEnum("Names", {"ORDERS": "orders"}).ORDERS
FORMATTED = "Names.ORDERS"
VALUE = "orders"

# Each row has a statement that uses `name`, and a pattern for a key that it writes, with {} for the stored spelling.
REFUSED = {
    "topic": ("svc.publish(name, 'x')", "topics/{}/"),
    "consumer group": ("enter(Topic(kv, 't').consume(name, shards=1))", "topics.groups/t/{}/"),
    "queue": ("Queue(kv, name).put('x')", "queues/{}/ready"),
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
STORED_AS_VALUE = {
    "message id": ("svc.publish('t', 'x', id=name)", "topics/t/.*{}-00"),
    "header name": ("svc.publish('t', 'x', headers={name: 'a'})", r"topics/t/.*\?{}=a"),
    "header value": ("svc.publish('t', 'x', headers={'a': name})", r"topics/t/.*\?a={}"),
    "id of a batch": ("Queue(kv, 'q').put_many(['x', 'y'], id=name)", "queues/q/ready/.*/{}-01"),
    "job id": ("svc.task(idle).options(id=name).enqueue()", "queues/shop.idle/ready/.*/{}$"),
    "settings": ("ConfigStore(kv, name).publish({'a': 1})", "{}$"),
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
def _long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")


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


@pytest.mark.slow
@pytest.mark.parametrize("kind", REFUSED)
def test_member_is_refused_as_a_name_and_both_remedies_work(kind, assert_writes):
    statement, pattern = REFUSED[kind]
    with pytest.raises(TypeError, match=f"StrEnum to use '{VALUE}'.* under '{FORMATTED}', pass that string"):
        assert_writes(statement, MEMBER, "")
    assert_writes(statement, STR_ENUM_MEMBER, pattern.format(VALUE))
    assert_writes(statement, FORMATTED, pattern.format(FORMATTED))


@pytest.mark.slow
@pytest.mark.parametrize("kind", STORED_AS_VALUE)
def test_member_stands_for_its_value(kind, assert_writes, caplog):
    statement, pattern = STORED_AS_VALUE[kind]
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


def test_member_shares_the_count_of_its_value_in_a_limit(svc):
    limit = svc.limit("logins", calls=1, per=600)
    assert limit.allow(VALUE)
    assert not limit.allow(MEMBER)


def test_member_is_refused_as_the_prefix_of_a_channel_layer(node):
    with pytest.raises(TypeError, match="StrEnum"):
        ChannelLayer(node.endpoint, prefix=MEMBER)._router.get()


def test_member_finds_the_job_with_its_value(svc):
    task = svc.task(idle)
    task.options(id=VALUE).enqueue()
    assert task.status(MEMBER) is not None


def test_job_id_can_be_used_again_after_its_job(svc):
    runs = SimpleQueue()
    task = svc.task(name="report", timeout=60)(lambda text: runs.put(text))
    with svc:
        task.options(id=MEMBER).enqueue("first")
        assert runs.get(timeout=SECONDS_MAX) == "first"
        until(lambda: task.status(VALUE) is None)
        task.options(id=VALUE).enqueue("second")
        assert runs.get(timeout=SECONDS_MAX) == "second"


@pytest.fixture
def shop(node, namespace, tmp_path) -> Iterator[Shop]:
    shop = Shop(f"sqlite:///{tmp_path / 'shop.db'}?timeout=60", endpoints=node.endpoint, namespace=namespace)
    yield shop
    shop.close()


def test_outbox_refuses_a_member_as_a_topic_and_stores_the_values_of_headers(shop):
    with pytest.raises(TypeError, match="StrEnum"):
        shop.publish("lost", topic=MEMBER)
    shop.publish("first", "second", topic=VALUE, key="k", headers={MEMBER: MEMBER})
    shop.svc.start()
    assert shop.drained(VALUE) == ["first", "second"]
    assert sync.Topic(shop.svc.client, VALUE).messages()[0].headers == {VALUE: VALUE}
