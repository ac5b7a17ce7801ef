"""Declaring a view's listeners."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

import recipes
from recipes import InstanceChange, sync
from recipes._runtime.callables import check_callback
from recipes.sync.bridge import as_handler, as_listener
from tests.support.waiting import eventually, until


def declare_both_ways(view: Any) -> list[str]:
    calls = []

    def listener(change: InstanceChange) -> None:
        calls.append(change.kind)

    assert view.on_change(listener) is listener
    assert view.on_change()(listener) is listener
    return calls


@pytest.mark.asyncio
async def test_on_change_decorates_with_and_without_parentheses(kv: recipes.Client) -> None:
    async with recipes.Registry(kv).discover("web") as view:
        calls = declare_both_ways(view)
        await kv.put("services/web/a", {"address": "a:1"})
        await eventually(lambda: calls == ["added", "added"])


def test_blocking_on_change_decorates_with_and_without_parentheses(endpoint: str, namespace: str) -> None:
    with sync.Client(endpoint, namespace=namespace) as kv, sync.Registry(kv).discover("web") as view:
        calls = declare_both_ways(view)
        kv.put("services/web/a", {"address": "a:1"})
        until(lambda: calls == ["added", "added"])


@pytest.mark.parametrize("api", [recipes, sync])
def test_listener_with_wrong_parameters_is_reported_when_declared(api: Any, caplog: pytest.LogCaptureFixture) -> None:
    api.Service("orders").discover("web").on_change(lambda old, new: None)
    assert "(missing a required argument: 'new'): give it the parameters (change)" in caplog.text


@pytest.mark.parametrize("adapt", [as_handler, as_listener, lambda function: function])
def test_check_uses_the_signature_that_will_be_called(
    adapt: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    def needs_database(change: object, database: object) -> None: ...

    injected = wraps(needs_database)(lambda change: needs_database(change, "database"))
    for accepted in (injected, print, max, lambda *args: None, lambda change, extra=1: None):
        check_callback("listener", adapt(accepted), "change")
    assert not caplog.records
    check_callback("listener", adapt(needs_database), "change")
    assert "needs_database will fail" in caplog.text
