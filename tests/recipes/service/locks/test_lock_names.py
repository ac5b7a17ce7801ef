"""``svc.lock`` and ``@svc.locked`` build the same name from the same template."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pytest
from pydantic import BaseModel

from recipes import Service, sync
from recipes.service.locks import lock_name, service_lock
from recipes.service.recipe_use import RecipeUse

Plan = Enum("Plan", {"FREE": "free"}, type=str)
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def warnings_in(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name.startswith("recipes.service.locks.")]


def name_of(held) -> str:
    return held.key.rpartition("/")[0]


@pytest.mark.parametrize("kind", [Service, sync.Service], ids=["async", "blocking"])
@pytest.mark.parametrize(("repo", "stored"), [("api", "api"), ("acme/api", "acme%2Fapi"), ("5%", "5%25")])
def test_block_fills_a_template_as_the_decorator_does(make, kind, repo, stored):
    svc = make(kind)
    template = "repos/{repo}/{build.id:03d}"

    @svc.locked(template)
    def repack(held: sync.HeldLock, repo: str, build):
        return name_of(held)

    build = SimpleNamespace(id=7)
    with svc.lock(template, repo=repo, build=build) as held:
        assert name_of(held) == repack(repo, build) == f"repos/{stored}/007"


@pytest.mark.parametrize("parameter", ["repo", "name"])
def test_encoded_value_is_reported_once_with_a_call_that_takes_the_same_lock(make, caplog, parameter):
    svc = make(sync.Service)

    @svc.locked(f"repos/{{{parameter}}}")
    def repack(held: sync.HeldLock, **_: str):
        return name_of(held)

    repack(**{parameter: "api"})
    assert not caplog.messages
    repack(**{parameter: "acme/web"})
    stored = repack(**{parameter: "acme/api"})
    (warning,) = caplog.messages
    with eval(warning.partition("for the same lock, write ")[2], {"svc": svc, parameter: "acme/api"}) as held:
        assert name_of(held) == stored


def test_placeholder_without_values_stays_in_the_name_with_one_warning(make, caplog):
    # Clear the cache, because a process warns only once for each name.
    service_lock._warn_of_placeholder.cache_clear()
    svc = make(sync.Service)
    for name in ("forgotten/{id}", "forgotten/{id}", '{"json": 1}', "set/{1, 2}"):
        with svc.lock(name) as held:
            assert name_of(held) == name
    (warning,) = caplog.messages
    assert "no value for the placeholder in 'forgotten/{id}'" in warning


@pytest.mark.parametrize(
    ("template", "values", "message"),
    [
        ("orders/7", {"ttl": 30}, "a lock has its service's ttl"),
        ("orders/7", {"wait": 30}, "unexpected keyword 'wait'"),
        ("orders/{id}/{line}", {"id": 7}, "{line} has no value; pass line="),
        ("orders/{id}/{limit}", {"id": 7, "limit": 2}, "give the placeholder another name"),
        ("orders/{id}", {"id": object()}, "has no stable text"),
        ("orders/{id}", {"id": [object()]}, "memory address"),
    ],
)
def test_values_that_do_not_fit_the_template_are_rejected(template, values, message):
    with pytest.raises(TypeError, match=message):
        Service("shop").lock(template, **values)


def in_utc(time: datetime) -> datetime:
    return time.astimezone(UTC)


@pytest.mark.parametrize(
    ("value", "equal", "advice", "follow"),
    [
        ({0, 8}, {8} | {0}, "sorted list", sorted),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, "sorted list", lambda value: sorted(value.items())),
        (Plan.FREE, "free", ".value", lambda value: Plan(value).value),
        ((Plan.FREE,), ("free",), ".value", lambda value: (Plan(value[0]).value,)),
        (Decimal("1.00"), 1, ":.2f", "{:.2f}".format),
        (datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/London")), datetime(2030, 1, 1, tzinfo=UTC), "UTC", in_utc),
        (1.0, 1, ":.2f", "{:.2f}".format),
        (NOON.astimezone(timezone(timedelta(hours=1))), NOON, "UTC", in_utc),
    ],
)
def test_ambiguous_value_is_refused_unless_the_template_converts_it(make, value, equal, advice, follow):
    svc = make(sync.Service)

    @svc.locked("plans/{value}")
    def name(held: sync.HeldLock, value):
        return name_of(held)

    assert name(follow(value)) == name(follow(equal))
    assert lock_name.fill_template("plans/{value!s}", {"value": value}) == f"plans/{value}"
    for use in name, lambda value: svc.lock("plans/{value}", value=value):
        with pytest.raises(TypeError, match=re.escape(advice)):
            use(value)


def test_values_with_one_text_do_not_warn(caplog):
    members = [kind("Size", ["SMALL"]).SMALL for kind in (Enum, IntEnum, StrEnum)]
    for value in (*members, True, None, b"id", UUID(int=7), NOON, NOON.date(), (1, "a")):
        lock_name.fill_template("sizes/{value}/{price:.2f}", {"value": value, "price": 1.0})
    assert not warnings_in(caplog)


@pytest.mark.parametrize("kind", [Service, sync.Service], ids=["async", "blocking"])
def test_placeholder_called_name_is_rejected_with_a_form_that_works(make, kind):
    svc = make(kind)
    with pytest.raises(TypeError, match=r"write \{name_\} and pass name_="):
        svc.lock("users/{name}", name="ada")
    with svc.lock("users/{name_}", name_="ada") as held, svc.lock(name="users/ada") as again:
        assert held is again


def test_template_is_granted_for_all_values():
    svc = Service("shop")
    svc.lock("repos/{repo}", repo="api")
    assert RecipeUse("lock", "repos/{repo}") in svc._runtime.uses


@dataclass(frozen=True)
class Request:
    part: object


class Model(BaseModel, frozen=True):
    part: Any


@attrs.frozen
class Slotted:
    part: object


@dataclass(frozen=True)
class NamedById:
    id: int
    part: object

    def __str__(self) -> str:
        return str(self.id)


HOLDERS = [Request, lambda part: Model(part=part), Slotted, lambda part: Request((1, Model(part=[part])))]


@pytest.mark.parametrize("holder", [*HOLDERS, lambda part: [NamedById(1, part)]])
@pytest.mark.parametrize("part", [frozenset("ab"), Decimal("1.50"), {"a": 1}])
def test_object_whose_text_shows_an_ambiguous_field_is_refused_unless_its_name_is_kept(holder, part):
    value = holder(part)
    with pytest.raises(TypeError, match="can name different locks; use an attribute"):
        lock_name.fill_template("locks/{value}", {"value": value})
    assert lock_name.fill_template("locks/{value!s}", {"value": value}) == f"locks/{value}"


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("part", [1.5, "a", None, HTTPStatus.OK, datetime(2027, 1, 1, tzinfo=UTC)])
def test_object_with_unambiguous_fields_keeps_its_name(holder, part):
    assert lock_name.fill_template("locks/{value}", {"value": holder(part)}) == f"locks/{holder(part)}"


def test_field_that_the_text_does_not_show_and_a_cycle_are_accepted():
    cycle = Request([])
    cycle.part.append(cycle)
    assert lock_name.fill_template("{a}-{b}", {"a": NamedById(7, {"x"}), "b": cycle}) == "7-Request(part=[...])"
