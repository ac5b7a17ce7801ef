"""``@svc.subscribe(match=)``."""

import logging
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Literal

import pytest
from pydantic import BaseModel, Field

from recipes import Delivery, Service, Topic
from tests.support.waiting import eventually

Outcome = StrEnum("Outcome", ["SHIPPED", "RETURNED"])


class Placed(BaseModel):
    kind: Literal["placed"] = "placed"
    order: int


@dataclass
class Paid:
    order: int
    kind: Literal["paid", "refunded"] = "paid"


class Closed(BaseModel):
    outcome: Outcome = Field(alias="kind")
    order: int


def on_placed(event: Placed) -> None: ...
def on_paid(event: Paid) -> None: ...
def on_either(event: Annotated[Placed | Paid, Field(discriminator="kind")]) -> None: ...
def on_anything(event: dict) -> None: ...


@pytest.mark.asyncio
async def test_handlers_share_one_member_so_a_keys_order_holds_across_kinds(kv, endpoint, namespace, caplog):
    caplog.set_level(logging.INFO, "recipes.service")
    svc = Service("billing", endpoints=endpoint, namespace=namespace, ttl=600)
    options = {"match": "kind", "concurrency": 4, "retry_delay": 0.01, "keep": None}
    log = []

    @svc.locked("orders/{event.order}")
    @svc.subscribe("orders", **options)
    async def placed(event: Placed, delivery: Delivery) -> None:
        if not delivery.tries:
            raise ConnectionError
        log.append(("placed", (await kv.range("orders/7/", prefix=True)).count))

    @svc.subscribe("orders", timeout=60, **options)
    def changed(event: Paid | Closed) -> None:
        log.append(event)

    events = [Placed(order=7), {"kind": "audited"}, {"order": 7}, "text", {"kind": "paid"}, Paid(7, "refunded")]
    async with svc:
        for event in [*events, Closed(kind="shipped", order=7)]:
            await svc.publish("orders", event, key=7)
        await eventually(lambda: len(log) >= 3)
        assert (await kv.range("partitions/orders@billing/members/", prefix=True)).count == 1
    assert log == [("placed", 1), Paid(7, "refunded"), Closed(kind="shipped", order=7)]
    letters = await Topic(kv, "orders").consume("billing").dead_letters()
    assert {one.message.text for one in letters} == {'{"order":7}', "text", '{"kind":"paid"}'}
    assert "ignores messages with kind='audited'" in caplog.text


@pytest.mark.parametrize(
    ("first", "second", "function", "error"),
    [
        ({}, {}, on_paid, "pass match='FIELD' to both"),
        ({"match": "kind"}, {}, on_paid, "pass match='FIELD' to both"),
        ({}, {"match": "kind"}, on_paid, "pass match='FIELD' to both"),
        ({"match": "kind"}, {"match": "type"}, on_paid, "need the same match="),
        ({"match": "kind"}, {"match": "kind", "max_tries": None}, on_paid, "need the same max_tries=; one has 5"),
        ({"match": "kind"}, {"match": "kind"}, on_either, "both handle kind='placed'"),
        ({"match": "kind"}, {"match": "kind"}, on_anything, "needs a model with a Literal"),
        ({"match": "kind"}, {"match": Paid}, on_paid, "expected the name of the field"),
    ],
)
def test_handlers_that_cannot_share_a_member_are_refused(first, second, function, error):
    svc = Service("billing")
    svc.subscribe("orders", **first)(on_placed)
    with pytest.raises((TypeError, ValueError), match=error):
        svc.subscribe("orders", **second)(function)


@pytest.mark.asyncio
async def test_kind_cannot_be_added_to_a_running_service(endpoint, namespace):
    async with Service("billing", endpoints=endpoint, namespace=namespace) as svc:
        with pytest.raises(RuntimeError, match="would acknowledge the kinds that are not declared yet"):
            svc.subscribe("orders", match="kind")(on_placed)


def test_second_import_of_a_module_replaces_its_handlers(tmp_path):
    svc = Service("billing")
    source = """
def hook(letter): ...
svc.subscribe("orders", match="kind", on_dead_letter=hook)(on_placed)
svc.subscribe("orders", match="kind", on_dead_letter=hook)(on_paid)
"""
    for _ in range(2):
        exec(compile(source, tmp_path / "handlers.py", "exec"), {**globals(), "svc": svc})
    [record] = svc._runtime.declarations
    assert [one.function for one in (*record.siblings, record)] == [on_placed, on_paid]


class PublishedAsType(BaseModel):
    kind: Literal["placed"] = Field("placed", serialization_alias="type")


class ReadAsType(BaseModel):
    kind: Literal["audited"] = Field("audited", validation_alias="type")


@dataclass
class RequiredAsType:
    kind: Annotated[Literal["paid"], Field(serialization_alias="type")]


@pytest.mark.asyncio
@pytest.mark.parametrize("name", ["type", "kind"])
async def test_match_accepts_the_name_that_is_read_and_the_name_that_is_published(name, endpoint, namespace):
    svc = Service("billing", endpoints=endpoint, namespace=namespace, ttl=600)
    svc.topic("orders", shards=1)
    outcomes = []

    subscribe = svc.subscribe("orders", match=name, on_dead_letter=outcomes.append)

    @subscribe
    async def placed(event: PublishedAsType) -> None:
        outcomes.append(event)

    @subscribe
    async def audited(event: ReadAsType) -> None:
        outcomes.append(event)

    @subscribe
    async def paid(event: RequiredAsType) -> None:
        outcomes.append(event)

    events = [PublishedAsType(), ReadAsType(), RequiredAsType("paid")]
    async with svc:
        for event in events:
            await svc.publish("orders", event, key=7)
        await eventually(lambda: len(outcomes) == len(events))
    assert outcomes == events


def test_handler_with_several_kinds_must_read_the_name_that_it_matches():
    class Aliased(BaseModel):
        kind: Literal["placed"] = Field("placed", alias="type")

    def ambiguous(event: PublishedAsType | ReadAsType) -> None: ...
    def corrected(event: Aliased | ReadAsType) -> None: ...

    subscribe = Service("billing").subscribe("orders", match="type")
    with pytest.raises(TypeError, match=r"declare the field with Field\(alias='type'\)"):
        subscribe(ambiguous)
    subscribe(corrected)


def test_model_may_customise_its_schema_under_the_aliases_of_its_fields():
    def add_example(schema):
        schema["properties"]["orderId"]["examples"] = [7]
        schema["properties"]["notes"] = True

    class Documented(BaseModel, json_schema_extra=add_example):
        kind: Literal["placed"]
        order_id: int = Field(alias="orderId")

    svc = Service("billing")

    @svc.subscribe("orders", match="kind")
    def placed(event: Documented) -> None: ...

    [record] = svc._runtime.declarations
    assert record.resolve().kinds.values == {"placed"}
