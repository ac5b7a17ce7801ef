"""What can be read as a model can be written as one."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from enum import Enum, StrEnum
from typing import Any, Generic, Literal, TypeVar

import pytest
from pydantic import VERSION, BaseModel, Field, RootModel, SecretStr, computed_field, create_model

from recipes import STM, Client, ConfigStore, Topic, Transaction
from recipes._runtime.serialization import changed_fields, parse_model, to_value


@dataclass
class Letter:
    to: str
    day: date


class Order(BaseModel, extra="forbid"):
    order_id: int = Field(alias="orderId")

    @computed_field
    def label(self) -> str:
        return f"order {self.order_id}"


class WrittenOtherwise(BaseModel):
    size: int = Field(default=1, serialization_alias="SIZE")


class ReadOtherwise(BaseModel):
    size: int = Field(default=1, validation_alias="SIZE")


class Login(BaseModel):
    password: SecretStr


class Loose(BaseModel):
    anything: Any
    scratch: int = Field(default=0, exclude=True)


LETTER = Letter("Zoë", date(2026, 1, 2))


@pytest.mark.parametrize("value", [LETTER, Order(orderId=7), WrittenOtherwise(size=5), RootModel[set[int]]({1, 9})])
def test_serialized_model_round_trips_alone_and_in_a_list(value: Any) -> None:
    assert parse_model(to_value(value), type(value)) == value
    assert parse_model(to_value([value]), list[type(value)]) == [value]


def test_untyped_and_excluded_fields_serialize_without_error() -> None:
    assert to_value(Loose(anything={1: (LETTER.day,)}, scratch=3)) == b'{"anything":{"1":["2026-01-02"]}}'


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (ReadOtherwise(SIZE=5), "for size"),
        (Login(password="s3cret"), "for password"),
        ({"password": SecretStr("s3cret")}, "asterisks"),
        ([float("nan")], "not JSON compliant"),
        ([object()], "object cannot be stored"),
        (Letter, "not type"),
        (None, "not NoneType"),
    ],
)
def test_serializer_rejects_a_value_that_would_lose_data(value: Any, said: str) -> None:
    with pytest.raises((TypeError, ValueError), match=said) as refusal:
        to_value(value)
    assert "s3cret" not in str(refusal.value)


class Delete(BaseModel, frozen=True):
    account: int


class Archive(BaseModel, frozen=True):
    account: int


class SoftDelete(Delete):
    pass


@dataclass
class Parcel:
    to: str
    day: date


Door, Shop = Enum("Door", {"OPEN": 1}), Enum("Shop", {"OPEN": 1})


@pytest.mark.parametrize(
    ("kind", "action", "said"),
    [
        (Delete | Archive, Archive(account=7), r"action \(Archive is read as Delete\)"),
        (list[Delete | Archive], [Delete(account=1), Archive(account=7)], r"action\.1 \(Archive"),
        (dict[str, Delete | Archive], {"a": Archive(account=7)}, r"action\.a \(Archive"),
        (frozenset[Delete | Archive], frozenset({Archive(account=7)}), "Archive is read as Delete"),
        (Delete | SoftDelete, SoftDelete(account=7), "SoftDelete is read as Delete"),
        (Parcel | Letter, LETTER, "Letter is read as Parcel"),
        (Door | Shop, Shop.OPEN, "Shop is read as Door"),
    ],
)
def test_serializer_rejects_a_union_member_that_could_be_read_back_as_another_type(
    kind: Any, action: object, said: str
) -> None:
    command = create_model("Command", action=(kind, ...))(action=action)
    for value in (command, [command]):
        with pytest.raises(ValueError, match=said):
            to_value(value)


def test_serializer_warns_once_that_a_subclass_is_read_back_as_its_base_class(caplog: pytest.LogCaptureFixture) -> None:
    command = create_model("Command", actions=(list[Delete], ...))(actions=[SoftDelete(account=7)])
    assert to_value(command) == to_value(command) == b'{"actions":[{"account":7}]}'
    assert caplog.text.count("a SoftDelete is read back as its base class Delete") == 1


@pytest.mark.skipif(VERSION.startswith("2.9."), reason="pydantic 2.9 does not accept a Box as a Box[Any]")
def test_distinguishable_union_members_round_trip_through_json() -> None:
    item = TypeVar("item")

    class Box(BaseModel, Generic[item]):
        kind: Literal["box"] = "box"
        content: item

    command = create_model("Command", action=(Delete | Box[Any], ...))
    assert parse_model(to_value(command(action=Box(content=(1,)))), command).action == Box(content=[1])
    assert parse_model(to_value(command(action=Delete(account=7))), command).action == Delete(account=7)


def test_importing_recipes_and_serializing_a_dict_does_not_import_pydantic() -> None:
    program = (
        "import sys; from recipes import Cron, Lock, Queue, Topic; "
        "from recipes._runtime.serialization import to_value; "
        "to_value({'a': [1]}); sys.exit('pydantic_core' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.asyncio
async def test_topic_stm_and_config_store_serialize_structured_values(kv: Client) -> None:
    topic = Topic(kv, "letters")
    await topic.publish(LETTER)
    async with topic.subscribe(replay=True) as subscriber:
        assert (await subscriber.next(30)).json(Letter) == LETTER
    for single in ({"to": "ada"}, "paid", b"paid"):
        with pytest.raises(TypeError, match="pass a list"):
            await topic.publish_many(single)

    async def write(transaction: Transaction) -> bytes | None:
        transaction.put("letter", LETTER)
        return await transaction.get("letter")

    assert await STM(kv).run(write) == to_value(LETTER)
    assert (await kv.get("letter")).json(Letter) == LETTER
    await ConfigStore(kv, "app.toml").publish({"size": 3})
    assert (await kv.get("app.toml")).text == "size = 3\n"


class Colour(StrEnum):
    RED = "red"


@pytest.mark.parametrize("value", ["red", Colour.RED, b"red", bytearray(b"red"), memoryview(b"red")])
def test_text_and_bytes_of_any_type_are_stored_unchanged(value: Any) -> None:
    assert (to_value(value), type(to_value(value))) == (b"red", bytes)


def test_changed_fields_include_extras_and_on_request_excluded_fields() -> None:
    class Open(Loose, extra="allow"):
        pass

    given, back = Open(anything=1, scratch=2, note="a"), Open(anything=1, note="b")
    assert changed_fields(given, back, excluded=False) == ["note"]
    assert changed_fields(given, back, excluded=True) == ["scratch", "note"]
