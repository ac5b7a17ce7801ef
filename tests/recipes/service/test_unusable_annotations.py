"""An annotation either works, or is rejected with its cause before it costs a message."""

from __future__ import annotations

import abc
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, ConfigDict

import recipes
from recipes import Service, Topic
from recipes._runtime.serialization import to_value
from recipes.service.declarations import subscriptions
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from decimal import Decimal

    from recipes import Message


class Paid(BaseModel):
    amount: int


class Envelope(BaseModel):
    details: BaseModel


@dataclass
class Parcel:
    envelope: Envelope


class Exchange(BaseModel):
    request: Envelope
    response: Envelope


class Event(BaseModel, abc.ABC):
    @abc.abstractmethod
    def apply(self) -> None: ...


class Handle:
    pass


class Upload(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    handle: Handle


class OptionalDetails(BaseModel):
    details: BaseModel | None = None


class ParsedDetails(BaseModel):
    details: Annotated[BaseModel, BeforeValidator(Paid.model_validate)]


class Chain(BaseModel):
    next: Chain


def declare(annotation: Any, **options: Any) -> None:
    def handle(event: Any) -> None: ...

    handle.__annotations__["event"] = annotation
    Service("shop").subscribe("orders", timeout=60, **options)(handle)


@pytest.mark.parametrize(
    ("value", "field"),
    [(Envelope(details=Paid(amount=5)), "details"), (Parcel(Envelope(details=Paid(amount=5))), "envelope.details")],
)
def test_value_with_a_bare_base_model_is_rejected_by_field(value: Any, field: str) -> None:
    with pytest.raises(ValueError, match=rf" {field} \(BaseModel has no fields"):
        to_value(value)


@pytest.mark.asyncio
async def test_task_argument_that_is_a_bare_base_model_is_rejected_by_name() -> None:
    @Service("shop").task(timeout=60)
    async def book(details: BaseModel) -> None: ...

    with pytest.raises(ValueError, match=r"'details'.*BaseModel has no fields"):
        await book.enqueue(Paid(amount=5))


@pytest.mark.parametrize(
    ("annotation", "cause"),
    [
        (BaseModel, "its type is BaseModel"),
        (Envelope, "its field 'details' is BaseModel"),
        (Parcel, "its field 'envelope.details' is BaseModel"),
        (Exchange, "its field '(request|response).details' is BaseModel"),
        (Event, "its type is an abstract class"),
        (Upload, "its field 'handle' is an arbitrary class"),
        (type[Paid], "its type is a class object"),
        (Callable[[], None], "its type is a function"),
    ],
)
def test_payload_type_that_no_message_can_have_is_rejected(annotation: Any, cause: str) -> None:
    with pytest.raises(TypeError, match=f"'event' cannot be read from JSON, because {cause}"):
        declare(annotation)


@pytest.mark.parametrize("annotation", [OptionalDetails, ParsedDetails, Paid | Upload, list[Envelope], Chain])
def test_payload_type_that_some_message_may_have_is_accepted(annotation: Any) -> None:
    declare(annotation)


@pytest.mark.parametrize(
    ("annotation", "options", "advice"),
    [("list[Message]", {}, "Message, or pass batch="), ("Message", {"batch": 2}, r"list\[Message\], since")],
)
def test_message_annotation_must_agree_with_batch(annotation: str, options: dict[str, int], advice: str) -> None:
    with pytest.raises(TypeError, match=f"annotate 'event' with {advice}"):
        declare(annotation, **options)


def test_second_payload_is_named() -> None:
    def ship(order: str, price: Decimal) -> None: ...

    with pytest.raises(TypeError, match="'order' and 'price' each ask for the payload"):
        Service("shop").subscribe("orders", timeout=60)(ship)


@pytest.mark.asyncio
async def test_message_may_be_optional_annotated_or_imported_for_type_checking(endpoint: str, namespace: str) -> None:
    svc = Service("shop", endpoints=endpoint, namespace=namespace)
    received = []

    @svc.subscribe("orders", timeout=60)
    async def ship(order: str, a: Message, b: recipes.Message | None, c: Annotated[recipes.Message, "note"]) -> None:
        received.extend([a, b, c])

    @svc.subscribe("orders", group="audit", batch=2, timeout=60)
    async def audit(orders: list[str], messages: list[Message]) -> None:
        received.extend(messages)

    async with svc:
        await svc.publish("orders", "7")
        await eventually(lambda: len(received) == 4)
    assert [message.value for message in received] == [b"7"] * 4


@pytest.mark.asyncio
async def test_late_subscriber_takes_no_message_until_its_annotation_is_resolved(
    kv: recipes.Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(subscriptions, "IMPORT_SECONDS", 0.01)
    received = []
    async with Service("shop", endpoints=endpoint, namespace=namespace) as svc:
        await svc.publish("prices", "7")

        @svc.subscribe("prices", max_tries=1, timeout=60)
        async def note(price: Decimal) -> None:
            received.append(price)

        await eventually(lambda: "outside TYPE_CHECKING" in caplog.text)
        monkeypatch.setitem(globals(), "Decimal", int)
        await eventually(lambda: received == [7])
    assert await Topic(kv, "prices").consume("shop").dead_letters() == []
