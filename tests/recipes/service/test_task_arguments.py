"""Validating and storing a task's arguments. None of this needs a cluster."""

from __future__ import annotations

import math
import re
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import StrEnum
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from recipes import Job
from recipes.service.handlers.handler_signature import HandlerSignature, InvalidPayloadError
from recipes.service.tasks.task_arguments import SignatureMismatchError, TaskArguments


@dataclass
class Order:
    id: int


class Size(StrEnum):
    LARGE = "large"


class Note(pydantic.BaseModel):
    details: Any


def arguments_of(function) -> TaskArguments:
    return TaskArguments(HandlerSignature(function, "task"))


def call(function, item: bytes):
    """Call a function with a queue item, as a worker does."""
    bound = HandlerSignature(function, "task").bind("the job", arguments_of(function).decode(item))
    return function(*bound.args, **bound.kwargs)


def test_task_arguments_are_stored_by_name_without_defaults():
    def ship(job: Job, order: Order, /, express: bool = False, *, note: str = ""): ...

    arguments = TaskArguments(HandlerSignature(ship, "task"))
    item = arguments.encode((Order(7),), {"note": "fragile"})
    assert item == b'{"order":{"id":7},"note":"fragile"}'
    assert arguments.decode(item) == {"order": Order(7), "note": "fragile"}
    with pytest.raises(TypeError, match="missing a required argument: 'order'"):
        arguments.encode((), {})
    with pytest.raises(ValueError, match="invalid arguments: express: Input should be a valid boolean"):
        arguments.encode((Order(7), "perhaps"), {})


def test_task_arguments_round_trip_bytes_and_honour_pydantic_field_defaults():
    def resize(image: bytes, width: int = pydantic.Field(80, gt=0)): ...

    arguments = TaskArguments(HandlerSignature(resize, "task"))
    assert arguments.decode(arguments.encode((b"\xff\xd8",), {})) == {"image": b"\xff\xd8", "width": 80}
    with pytest.raises(ValueError, match="width: Input should be greater than 0"):
        arguments.encode((b"", 0), {})


def test_iterable_task_argument_is_encoded_in_full_or_rejected():
    def notify(ids: Iterable[int] = (), groups: tuple[Iterable[int], ...] = ()): ...

    arguments = TaskArguments(HandlerSignature(notify, "task"))
    assert arguments.encode(([1, 2],), {}) == b'{"ids":[1,2]}'
    with pytest.raises(ValueError, match="declare a list"):
        arguments.encode((), {"groups": [[1, 2]]})


def test_secret_str_task_argument_is_rejected_instead_of_stored_masked():
    def log_in(password: pydantic.SecretStr): ...

    with pytest.raises(ValueError, match=r"log_in: the argument 'password' .* pass a reference"):
        TaskArguments(HandlerSignature(log_in, "task")).encode(("hunter2",), {})


def test_variadic_task_arguments_are_validated_by_their_annotations():
    def ship(job: Job, carrier: str, *orders: Order, express: bool = False, **dates: date):
        return job, carrier, orders, express, dates

    item = arguments_of(ship).encode(("post", Order(7), Order(8)), {"due": date(2030, 1, 2), "orders": "2030-01-03"})
    dates = {"due": date(2030, 1, 2), "orders": date(2030, 1, 3)}
    assert call(ship, item) == ("the job", "post", (Order(7), Order(8)), False, dates)
    with pytest.raises(ValueError, match=r"\*args.0: Input should be"):
        arguments_of(ship).encode(("post", 7), {})
    with pytest.raises(ValueError, match="due: Input should be a valid date"):
        arguments_of(ship).encode(("post",), {"due": "soon"})


def test_task_kwargs_and_named_parameters_have_the_same_encoding():
    def old(order: int, *args, **kwargs):
        return order, args, kwargs

    def new(order: int, language: str = "en"): ...

    assert arguments_of(old).encode((7,), {}) == b'{"order":7}'
    item = arguments_of(new).encode((7, "de"), {})
    assert item == arguments_of(old).encode((7,), {"language": "de"}) == b'{"order":7,"language":"de"}'
    assert call(old, item) == (7, (), {"language": "de"})


def test_new_default_task_parameter_does_not_shift_stored_variadic_arguments():
    def notify(channel: str = "mail", *users: int):
        return channel, users

    assert call(notify, b'{"*args":[1,2]}') == ("mail", (1, 2))


@pytest.mark.parametrize("keyword", ["job", "order", "*args", "**kwargs"])
def test_task_kwargs_cannot_reuse_the_name_of_another_parameter(keyword):
    def ship(job: Job, order: int = 0, /, **options): ...

    with pytest.raises(TypeError, match=r"also the name of a parameter|positional only"):
        arguments_of(ship).encode((7,), {keyword: 8})


@pytest.mark.parametrize("item", [b'{"job":1}', b'{"*args":[1]}', b'{"**kwargs":{"a":1}}'])
def test_stored_task_argument_with_an_unusable_name_raises_signature_mismatch(item):
    def ship(job: Job, **options): ...

    with pytest.raises(SignatureMismatchError, match="no such parameter"):
        arguments_of(ship).decode(item)


@pytest.mark.parametrize(
    ("item", "error"),
    [
        (b'{"size":"large","colour":"red"}', SignatureMismatchError),
        (b'{"size":"small"}', SignatureMismatchError),
        (b"{}", SignatureMismatchError),
        (b"not json", InvalidPayloadError),
        (b'["large"]', InvalidPayloadError),
        (b"\xff", InvalidPayloadError),
        pytest.param(b"[" * 100_000, InvalidPayloadError, id="deeply nested"),
    ],
)
def test_invalid_task_payload_raises_signature_mismatch_only_if_it_is_a_json_object(item, error):
    def pack(size: Size): ...

    with pytest.raises(InvalidPayloadError) as raised:
        arguments_of(pack).decode(item)
    assert raised.type is error


def taking(annotation):
    def task(value): ...

    task.__annotations__["value"] = annotation
    return arguments_of(task)


@pytest.mark.parametrize(
    ("annotation", "value", "change"),
    [
        (dict, {7: "a"}, "int would arrive as str"),
        (dict, {"a": [Decimal("1.10")]}, "Decimal would arrive as str"),
        (Any, date(2030, 1, 2), "date would arrive as str"),
        (Any, Order(7), "Order would arrive as dict"),
        (Any, {1}, "set would arrive as list"),
        (set, {date(2030, 1, 2)}, "date would arrive as str"),
        (Note, Note(details=Decimal(1)), "Decimal would arrive as str"),
    ],
)
def test_task_argument_whose_type_would_change_in_json_is_refused(annotation, value, change):
    with pytest.raises(ValueError, match=f"'value' .* a value of type {change}"):
        taking(annotation).encode((value,), {})


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (dict[int, Decimal], {7: Decimal("1.10")}),
        (dict, OrderedDict(a=(1, 2.5, None, True))),
        (Sequence[Order], (Order(7),)),
        (Iterable[date], [date(2030, 1, 2)]),
        (set[Size], {Size.LARGE}),
        (list[float], [1]),
        (Any, Size.LARGE),
        (Note, Note(details={"a": 1})),
    ],
)
def test_task_argument_that_keeps_its_type_in_json_logs_no_warning(caplog, annotation, value):
    taking(annotation).encode((value,), {})
    assert caplog.messages == []


BERLIN = ZoneInfo("Europe/Berlin")


@dataclass
class Opening:
    at: time


class Login(pydantic.BaseModel):
    photo: float
    password: pydantic.SecretStr


@pytest.mark.parametrize(
    ("annotation", "value", "remedy"),
    [
        (Any, object(), "unknown type: <class 'object'>; pass an id"),
        (dict, {"rows": [object()]}, "pass an id"),
        (Any, b"text", "annotated as bytes"),
        (Any, b"\xff", "annotated as bytes"),
        (str, "\udc80", "not valid UTF-8"),
        (float, math.nan, "no NaN or infinity"),
        (list[float | None], [1.0, math.inf], "value.1 would change; JSON has no NaN"),
        (Login, {"photo": 1, "password": "hunter2"}, "value.password would change; .* pass a reference"),
        (time, time(9, tzinfo=BERLIN), "lose its zone"),
        (Any, time(9, tzinfo=BERLIN), "lose its zone"),
        (list[Opening], [Opening(time(9)), Opening(time(9, tzinfo=BERLIN))], "lose its zone"),
        (set[time], {time(9, tzinfo=BERLIN)}, "lose its zone"),
        (list, [date(2030, 1, 2), time(9, tzinfo=BERLIN)], "lose its zone"),
        (datetime, datetime(1890, 1, 1, tzinfo=BERLIN), "convert it to UTC"),
        (dict, {1: "a", "1": "b"}, "keys of one type"),
        (re.Pattern, re.compile("a", re.IGNORECASE), "write them inline"),
    ],
)
def test_task_argument_that_would_not_arrive_unchanged_is_rejected_with_a_remedy(annotation, value, remedy):
    def notify(user: int, value): ...

    notify.__annotations__["value"] = annotation
    with pytest.raises(ValueError, match=f"notify: the argument 'value' does not round-trip .*{remedy}") as raised:
        arguments_of(notify).encode((7, value), {})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    "value",
    [
        time(9),
        time(9, tzinfo=UTC),
        datetime(2030, 7, 1, tzinfo=BERLIN),
        datetime(2030, 10, 27, 2, 30, fold=1),
        re.compile("(?i)a"),
    ],
)
def test_times_and_patterns_that_json_can_hold_arrive_equal(value):
    arguments = taking(type(value))
    assert arguments.decode(arguments.encode((value,), {})) == {"value": value}


UNSET = object()


def test_task_accepts_its_own_default_even_if_its_annotation_or_json_does_not():
    def reindex(
        tags: list[str] = None,  # noqa: RUF013
        since=UNSET,
        limit: float = math.inf,
        shards: list[int] = pydantic.Field(None),  # noqa: B008
        *rest: int,
    ):
        return tags, since, limit, shards, rest

    arguments = arguments_of(reindex)
    for args in [(), (None, UNSET, float("inf"), None)] * 2:
        assert arguments.encode(args, {}) == b"{}"
    item = arguments.encode((None, UNSET, 2.5, None, 7), {})
    assert call(reindex, item) == (None, UNSET, 2.5, None, (7,))
    assert call(reindex, b'{"tags":null,"limit":1}') == (None, UNSET, 1.0, None, ())
    with pytest.raises(ValueError, match="tags: Input should be a valid list"):
        arguments.encode((7,), {})
    with pytest.raises(SignatureMismatchError, match="limit: Input should be"):
        arguments.decode(b'{"tags":null,"limit":null}')


def test_valid_default_that_the_caller_passes_is_stored():
    def ship(express: bool = False): ...

    assert arguments_of(ship).encode((False,), {}) == b'{"express":false}'


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((1, 2, 3), {}, "too many positional"),
        ((1,), {"order": 1, "note": ""}, "multiple values"),
        ((1,), {"note": "", "other": 1}, "unexpected keyword"),
        ((1, 2), {}, "missing a required .*'note'"),
    ],
)
def test_task_call_that_does_not_match_the_signature_raises_type_error(args, kwargs, message):
    def ship(order: int, count: int = 1, *, note: str): ...

    with pytest.raises(TypeError, match=f"ship: .*{message}"):
        arguments_of(ship).encode(args, kwargs)


def test_fault_that_does_not_recur_with_a_single_argument_names_its_argument():
    written = []

    class Changing(pydantic.BaseModel):
        count: int

        @pydantic.field_serializer("count")
        def wrong_at_first(self, count: int) -> int:
            # The first two calls return a wrong value, because one round trip serializes twice: by alias and by name.
            written.append(count)
            return count + 1 if len(written) <= 2 else count

    def ship(note, order): ...

    ship.__annotations__ = {"note": str, "order": Changing}
    with pytest.raises(ValueError, match="the argument 'order' does not round-trip"):
        arguments_of(ship).encode(("", Changing(count=1)), {})
