"""Annotations whose names are defined only after the handler is declared."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from recipes import Service, sync
from recipes.service.tasks.task_arguments import SignatureMismatchError
from tests.support.waiting import eventually

PRELUDE = """
from dataclasses import dataclass
from typing import Optional
import pydantic

@dataclass
class Basket:
    lines: list["Line"]

class Model(pydantic.BaseModel):
    lines: list["Line"]
"""

LINE = """
@dataclass
class Line:
    article: int
"""


@pytest.fixture
def module(monkeypatch):
    def create(name: str = "shop_late", **names: object) -> ModuleType:
        created = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, created)
        vars(created).update(names)
        run(created, PRELUDE)
        return created

    return create


def run(module: ModuleType, source: str) -> None:
    exec(compile(source, module.__name__, "exec", dont_inherit=True), vars(module))


@pytest.mark.asyncio
async def test_handlers_may_name_types_that_are_defined_after_them(module, kv, endpoint, namespace):
    svc, received = Service("shop", endpoints=endpoint, namespace=namespace), []
    shop = module(svc=svc, received=received, catalog=ModuleType("catalog"))
    run(
        shop,
        """
@svc.task
def ship(one: "Line", many: list["Line"], other: "catalog.Line", basket: Basket, model: Model, *more: "Line"):
    received.append([one, *many, other, *basket.lines, *model.lines, *more])

@svc.subscribe("lines")
def grouped(lines: list["Line"]):
    received.append(lines)

@svc.subscribe("baskets", broadcast=True)
def everywhere(basket: Basket):
    received.append(basket.lines)

@svc.cron("0 3 29 2 *")
def sweep(only: "NeverDefined" = None): ...
""",
    )
    run(shop, LINE + "catalog.Line = Line")
    line = {"article": 7}
    async with svc:
        await shop.ship.enqueue(line, [line], line, {"lines": [line]}, {"lines": [line]}, line)
        await svc.publish("lines", [line])
        await svc.publish("baskets", {"lines": [line]})
        await eventually(lambda: len(received) == 3)
    assert sorted(received, key=len) == [[shop.Line(7)], [shop.Line(7)], [shop.Line(7)] * 6]


@pytest.mark.parametrize("annotation", ['"Line"', 'list["Line"]', "Basket", "Model"])
@pytest.mark.parametrize("decorator", ["task", "subscribe('lines')", "subscribe('lines', broadcast=True)"])
def test_start_names_a_parameter_whose_type_is_still_undefined(module, decorator, annotation):
    svc = sync.Service("shop")
    run(module(svc=svc), f"@svc.{decorator}\ndef ship(lines: {annotation}): ...")
    with pytest.raises(TypeError, match=r"ship: cannot resolve the annotation of 'lines' \(name 'Line' is not defined"):
        svc.start()
    assert not svc.health().started


def test_call_of_a_task_whose_module_is_still_importing_counts_as_a_mismatch_which_is_deferred(module):
    shop = module(svc=Service("shop"))
    run(shop, "@svc.task\ndef ship(line: 'Line'): ...")
    with pytest.raises(SignatureMismatchError, match="cannot resolve the annotation of 'line'"):
        shop.ship._arguments.decode(b'{"line":{"article":7}}')
    run(shop, LINE)
    assert shop.ship._arguments.decode(b'{"line":{"article":7}}') == {"line": shop.Line(7)}


def test_equal_quoted_annotations_resolve_in_each_handlers_own_module(module):
    for name in ("shop_one", "shop_other"):
        shop = module(name, svc=Service(name))
        run(shop, LINE + "@svc.task\ndef ship(line: Optional['Line']): ...")
        assert shop.ship._arguments.decode(b'{"line":{"article":7}}') == {"line": shop.Line(7)}
