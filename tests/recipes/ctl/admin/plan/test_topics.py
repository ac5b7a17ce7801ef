"""What a plan says about topics and groups is what the deploy then does."""

from __future__ import annotations

import json
import time
import uuid
from dataclasses import replace
from typing import Literal

import pytest
from pydantic import BaseModel, Field, create_model, field_validator

from recipes import Topic
from recipes.pubsub.consumer_group.creation import create_group
from recipes.pubsub.consumer_group.layout import read_layout
from recipes.pubsub.consumer_group.replay import earlier_groups
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_state import read_state
from recipes.service.keys import handler_lists_prefix
from tests.recipes.ctl.admin.plan.deployment import TARGET
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

KEYS = TopicKeys("sales")


class Placed(BaseModel):
    kind: Literal["placed"]


class Paid(BaseModel):
    kind: Literal["paid"]


class Sale(BaseModel):
    kind: Literal["placed"]


SaleWithCurrency = create_model("Sale", __base__=Sale, currency=str)


def subscriber(site, *models, name="shop", shards=1, formerly=None, **options):
    svc = site.service(name, formerly)
    svc.seen = []
    svc.topic("sales", shards=shards)
    for model in models or [str]:

        def handle(event):
            svc.seen.append(event)

        handle.__annotations__["event"] = model
        svc.subscribe("sales", keep=None, **options)(handle)
    return svc


async def publish(site, *kinds):
    for kind in kinds:
        await Topic(site.kv, "sales").publish({"kind": kind}, headers={})


async def handle(site, svc, count):
    async with site.running(svc):
        await eventually(lambda: len(svc.seen) == count)


def replay_warnings(caplog):
    return [text for text in caplog.messages if text.startswith("the new group")]


@pytest.mark.parametrize("site", ["async", "blocking"], indirect=True)
async def test_renamed_service_replays_as_planned_and_warns_once(site, caplog):
    await publish(site, "a", "b")
    await handle(site, subscriber(site, name="pricing"), 2)
    assert not replay_warnings(caplog)

    finding = (await site.plan(subscriber(site), code=7))["group_replays"]
    assert finding["count"] == 2
    assert "formerly='pricing'" in finding["remedy"]
    assert (await site.plan(subscriber(site, formerly="pricing"), code=0), site.unchecked) == ({}, {})
    assert "group_replays" not in await site.plan(subscriber(site, group="pricing"), code=0)
    assert "group_replays" not in await site.plan(subscriber(site, replay=False), code=0)

    await handle(site, subscriber(site), 2)
    await site.deploy(subscriber(site))
    [warning] = replay_warnings(caplog)
    assert all(text in warning for text in ("'pricing'", "formerly=", "replay="))
    await site.follow({"commands": [warning.rpartition("run: ")[2]]})


async def test_explicit_replay_needs_no_decision_and_does_not_warn(site, caplog):
    await publish(site, "a")
    await handle(site, subscriber(site, name="pricing"), 1)
    svc = subscriber(site, replay=True)
    assert (await site.plan(svc, code=0))["group_replays"]["count"] == 1
    await handle(site, svc, 1)
    assert not replay_warnings(caplog)


async def test_running_group_causes_a_warning_only_after_its_own_replay(site, caplog):
    async def has_handled_a_new_message():
        return ("first", False) in await earlier_groups(site.kv, KEYS, "")

    await publish(site, "a")
    async with site.running(subscriber(site, name="first")):
        await eventually(lambda: earlier_groups(site.kv, KEYS, ""))
        await handle(site, subscriber(site, name="second"), 1)
        assert not replay_warnings(caplog)
        await publish(site, "b")
        await eventually(has_handled_a_new_message)
        await handle(site, subscriber(site, name="third"), 2)
    assert "'first'" in replay_warnings(caplog)[0]


async def test_group_that_handled_no_retained_message_causes_no_warning(site, caplog):
    await publish(site, "skipped")
    await site.deploy(subscriber(site, name="first", replay=False))
    await publish(site, "waiting")
    await handle(site, subscriber(site), 2)
    assert not replay_warnings(caplog)


async def test_removed_group_strands_its_messages(site):
    await site.deploy(subscriber(site))
    svc = subscriber(site, group="other", replay=False)
    assert "handler_removed" in await site.plan(svc, code=0)
    await publish(site, "a", "b")
    finding = (await site.plan(svc, code=7))["messages_stranded"]
    assert finding["count"] == 2
    await site.deploy(svc)
    assert await site.plan(svc, code=7) == {"messages_stranded": finding}
    await site.follow(finding)
    assert await site.plan(svc, code=0) == {}


async def test_only_waiting_messages_are_checked_against_the_model(site):
    await publish(site, "paid")
    await handle(site, subscriber(site), 1)
    await publish(site, "paid", "paid", "placed")
    svc = subscriber(site, Placed)
    assert (await site.plan(svc, code=7))["messages_invalid"]["count"] == 2
    assert await site.plan(subscriber(site, list[Placed | Paid], batch=5), code=0) == {}
    async with site.running(svc):
        await site.wait_for_count("topics.dead/", 2)


async def test_dropped_kind_needs_a_decision_unlike_one_that_was_always_ignored(site):
    both = subscriber(site, Placed, Paid, match="kind")
    await site.deploy(both)
    await publish(site, "paid", "shipped", "placed")
    assert await site.plan(both, code=0) == {}
    fewer = subscriber(site, Placed, match="kind")
    assert (await site.plan(fewer, code=7))["messages_ignored"]["count"] == 1
    await handle(site, fewer, 1)

    assert (await site.plan(both, code=0))["kinds_changed"]["effect"].endswith("from 'placed' to 'paid', 'placed'")
    await publish(site, "paid")
    await handle(site, both, 1)


async def test_kinds_are_unchecked_only_if_the_deployed_release_did_not_record_them(site):
    await site.deploy(subscriber(site))
    await publish(site, "paid")
    svc = subscriber(site, Placed, match="kind")
    assert (await site.plan(svc, code=7)).keys() == {"kinds_changed", "messages_ignored"}

    [stored] = await site.kv.range("services.handlers/", prefix=True)
    [handler] = json.loads(stored.value)
    del handler["kinds"]
    await site.kv.put(stored.key, json.dumps([handler]))
    assert await site.plan(svc, code=0) == {}
    assert "'paid'" in site.unchecked["the kinds of group 'shop' of topic 'sales'"]


async def test_renamed_service_without_replay_strands_the_old_backlog(site):
    await site.deploy(subscriber(site, name="pricing"))
    await publish(site, "a")
    findings = await site.plan(subscriber(site, replay=False), "--renamed-from=pricing", code=7)
    assert "group='pricing'" in findings["messages_stranded"]["remedy"]
    remedied = subscriber(site, group="pricing")
    assert await site.plan(remedied, "--renamed-from=pricing", code=0) == {}
    await handle(site, remedied, 1)


async def test_limit_that_was_rolled_back_is_not_passed_in_silence(site):
    svc = site.service()
    svc.topic("sales", keep_messages=2)
    async with site.running(svc):
        await eventually(lambda: site.kv.get(KEYS.policy))
    await publish(site, *"abc")
    assert (await site.plan(svc, code=0), site.unchecked) == ({}, {})
    await publish(site, *"de")
    await site.plan(svc, code=0)
    assert "3 of 5 messages" in site.unchecked["the limits of topic 'sales'"]


async def test_only_a_declared_count_is_planned_to_delete_a_backlog(site, monkeypatch):
    async def long_backlog(client, keys):
        return replace(await read_state(client, keys), messages=150_000)

    monkeypatch.setattr("recipes.ctl.admin.plan.retention.read_state", long_backlog)
    with_age = site.service()
    with_age.topic("sales", keep_seconds=86_400)
    assert (await site.plan(with_age, code=0), site.unchecked) == ({}, {})
    with_count = site.service()
    with_count.topic("sales", keep_messages=100_000)
    assert (await site.plan(with_count, code=7))["messages_deleted"]["count"] == 50_000


async def test_created_group_that_never_ran_neither_replays_nor_changes_its_shards(site):
    await publish(site, "invalid")
    await create_group(site.kv, KEYS, "shop", replay=False)
    assert list(await site.plan(subscriber(site, int, shards=2), code=0)) == ["handler_added"]


async def test_removed_group_that_never_ran_strands_its_messages_with_a_warning(site):
    await publish(site, "skipped")
    await create_group(site.kv, KEYS, "shop", replay=False)
    await publish(site, "a", "b")
    assert await site.plan(site.service(), code=0) == {}
    assert site.warnings["messages_stranded"]["count"] == 2
    await site.follow(site.warnings["messages_stranded"])
    await site.plan(site.service(), "--strict", code=0)


async def test_explicit_replay_warns_only_beside_a_removed_group(site):
    await publish(site, "a")
    await handle(site, subscriber(site, group="points", replay=True), 1)
    await handle(site, subscriber(site, name="audit", replay=True), 1)
    svc = subscriber(site, group="rewards", replay=True)
    await site.plan(svc, code=0)
    assert site.warnings["replay_after_rename"]["remedy"].endswith("group='points'.")
    await site.plan(svc, "--strict", code=7)
    svc.subscribe("sales", group="points")(lambda event: None)
    await site.plan(svc, "--strict", code=0)


@pytest.mark.parametrize("options", [{}, {"match": "kind"}], ids=["plain", "match"])
async def test_changed_model_is_checked_against_the_newest_messages(site, monkeypatch, options):
    monkeypatch.setattr("recipes.ctl.admin.plan.newest_messages.NEWEST_MESSAGES", 3)
    await publish(site, "placed", "placed", "placed", "placed")
    await handle(site, subscriber(site, Sale, **options), 4)
    svc = subscriber(site, SaleWithCurrency, **options)
    assert await site.plan(svc, code=0) == {}
    warning = site.warnings["newest_messages_invalid"]
    assert warning["effect"] == "its model rejects 3 of 3 recent messages (currency: Field required)"
    await site.plan(svc, "--strict", code=7)
    assert (await site.kvctl("plan", TARGET))[1].endswith("but there is 1 warning.\n")
    await site.plan(subscriber(site, create_model("Sale", __base__=Sale, currency=(str, "EUR")), **options), code=0)
    assert site.warnings == {}

    await publish(site, "placed")
    assert (await site.plan(svc, code=7))["messages_invalid"]["count"] == 1
    assert site.warnings["newest_messages_invalid"]["count"] == 2


async def test_first_match_loses_no_event_if_the_publishers_are_deployed_first(site, monkeypatch):
    """Follows the plan's advice, and the steps for a new event type in "Change a running system"."""
    monkeypatch.setattr("recipes.ctl.admin.plan.newest_messages.NEWEST_MESSAGES", 1)
    with_default = create_model("Placed", kind=(Literal["placed"], "placed"))
    old = subscriber(site, create_model("Placed"))
    new = subscriber(site, with_default, Paid, match="kind")
    topic = Topic(site.kv, "sales")
    await site.deploy(old)
    await topic.publish({"id": 7}, headers={})
    assert (await site.plan(new, code=7))["messages_invalid"]["remedy"].startswith("Deploy the publishers first")
    await handle(site, old, 1)
    await site.plan(new, code=0)
    assert site.warnings["newest_messages_invalid"]["remedy"].startswith("Deploy the publishers first")

    await publish(site, "placed")
    await site.plan(new, "--strict", code=0)
    async with site.running(new):
        await publish(site, "paid")
        await eventually(lambda: len(new.seen) == 2)
    assert {event.kind for event in new.seen} == {"placed", "paid"}
    assert not await topic.consume("shop").dead_letters()


async def test_invalid_message_that_the_deployed_release_rejected_is_no_warning(site):
    await publish(site, "placed", "invalid")
    async with site.running(subscriber(site, Sale)):
        await site.wait_for_count("topics.dead/", 1)
    await site.plan(subscriber(site, Placed), code=0)
    assert (site.warnings, site.unchecked) == ({}, {})

    await site.kv.delete("topics.dead/", prefix=True)
    await site.plan(subscriber(site, create_model("Sale", kind=Literal["placed"])), "--strict", code=0)
    assert "rejects 1 of 2" in site.unchecked["the model of group 'shop' of topic 'sales'"]


async def test_invalid_message_is_no_warning_if_the_deployed_release_records_no_model(site):
    await publish(site, "placed", "invalid")
    async with site.running(subscriber(site, Sale)):
        await site.wait_for_count("topics.dead/", 1)
    await site.kv.delete("topics.dead/", prefix=True)
    for stored in await site.kv.range(handler_lists_prefix("shop"), prefix=True):
        handlers = json.loads(stored.value)
        # Older handler lists have no `models` field.
        del handlers[0]["models"]
        await site.kv.put(stored.key, json.dumps(handlers))
    await site.plan(subscriber(site, Sale), "--strict", code=0)
    assert "rejects 1 of 2" in site.unchecked["the model of group 'shop' of topic 'sales'"]


@pytest.mark.one_server_suffices
async def test_fields_that_a_changed_model_ignores_are_named(site):
    def model(line, **fields):
        return create_model("Sale", __base__=Sale, lines=list[create_model("Line", **line)], **fields)

    async def unchecked(planned):
        await site.plan(subscriber(site, planned), "--strict", code=0)
        return site.unchecked.get("the fields of group 'shop' of topic 'sales'")

    await Topic(site.kv, "sales").publish({"kind": "placed", "lines": [{"cents": 0}], "buyer": {"id": 1}})
    await handle(site, subscriber(site, model({"cents": int})), 1)
    assert await unchecked(model({"cents": int})) is None
    assert "ignore buyer, lines.cents in" in await unchecked(model({"total": (int, 0)}))
    assert await unchecked(model({"total": (int, Field(0, alias="cents"))}, buyer=dict[str, int])) is None
    assert "cannot tell" in await unchecked(model({}, id=(uuid.UUID, Field(default_factory=uuid.uuid4))))


async def test_new_validator_counts_as_a_change_of_the_model(site):
    def refuse(value):
        raise ValueError("not today")

    await publish(site, "placed")
    await handle(site, subscriber(site, Sale), 1)
    stricter = create_model("Sale", __base__=Sale, __validators__={"refuse": field_validator("kind")(refuse)})
    await site.plan(subscriber(site, stricter), code=0)
    assert "not today" in site.warnings["newest_messages_invalid"]["effect"]


async def test_changed_model_without_messages_is_not_checked(site):
    await site.deploy(subscriber(site, Sale))
    await site.plan(subscriber(site, SaleWithCurrency), "--strict", code=0)
    assert "no message to validate" in site.unchecked["the model of group 'shop' of topic 'sales'"]


async def test_new_group_without_replay_is_checked_but_a_first_deploy_gets_no_warning(site):
    await publish(site, "placed")
    svc = subscriber(site, SaleWithCurrency, group="rewards", replay=False)
    await site.plan(svc, "--strict", code=0)
    assert "currency" in site.unchecked["the model of group 'rewards' of topic 'sales'"]
    await site.deploy(subscriber(site, replay=False))
    await site.plan(svc, code=0)
    assert site.warnings.keys() == {"newest_messages_invalid"}


async def test_changed_model_of_a_broadcast_is_checked(site):
    def release(model):
        svc = subscriber(site, replay=False)

        def refresh(event):
            pass

        refresh.__annotations__["event"] = model
        svc.subscribe("sal", broadcast=True, prefix=True)(refresh)
        return svc

    await publish(site, "placed", "invalid")
    await site.deploy(release(Sale))
    await site.plan(release(Sale), "--strict", code=0)
    await site.plan(release(SaleWithCurrency), code=0)
    assert site.warnings["newest_messages_invalid"]["count"] == 2


async def test_shards_change_as_planned(site):
    async def is_converted():
        return len((await read_layout(site.kv, KEYS, "shop")).shards) == 2

    await site.deploy(subscriber(site))
    svc = subscriber(site, shards=2)
    assert "from 1 to 2" in (await site.plan(svc, code=0))["shards_changed"]["effect"]
    async with site.running(svc):
        await eventually(is_converted)


@pytest.mark.parametrize(
    ("name", "limits", "deleted"),
    [
        ("sales", {"keep_messages": 2}, 3),
        ("sal", {"keep_bytes": 1, "prefix": True}, 4),
        ("sales", {"keep_seconds": 3600}, 5),
    ],
)
async def test_limit_deletes_the_planned_number_of_messages(site, monkeypatch, name, limits, deleted):
    async def tomorrow(_):
        return time.time() + 86400

    monkeypatch.setattr("recipes.pubsub.overdue.servers_now", tomorrow)
    monkeypatch.setattr("recipes.service.topics.declared_limits.INTERVAL_SECONDS", 0.02)
    await publish(site, *"abcde")
    svc = site.service()
    svc.topic(name, **limits)
    assert (await site.plan(svc, code=7))["messages_deleted"]["count"] == deleted
    async with site.running(svc):
        await site.wait_for_count(KEYS.messages, 5 - deleted)
    await publish(site, "beyond the unchanged limit")
    assert await site.plan(svc, code=0) == {}
