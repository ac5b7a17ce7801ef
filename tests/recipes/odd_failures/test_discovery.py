"""Health checks, listeners, strategies and ejection rules."""

from __future__ import annotations

from contextlib import suppress

import pytest

from recipes import Ejection, Registry, VersionSplit
from recipes._runtime.wrapper import Wrapper
from recipes.client.lease_clock import now
from tests.recipes.odd_failures.faults import ERRORS, DeadlinePassed
from tests.recipes.odd_failures.forms import plain_functions
from tests.recipes.odd_failures.models import Strategy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

ADDRESS = "192.0.2.1:80"
"""Nothing connects to it."""


def registration(form, faults):
    def check():
        faults.trigger()
        return True

    registry = form.api.Registry(form.kv)
    return registry.register("stock", ADDRESS, check=form.function(check), check_interval=0.01, check_timeout=60)


def problem_kinds(form) -> list[str]:
    client = Wrapper.unwrap(form.kv)
    return [report.problem.kind for report in client._problems.current(now())]


async def test_instance_is_unlisted_while_its_health_check_fails(form, faults, other):
    async with Registry(other).discover("stock") as view, form.opened(registration(form, faults)):
        await eventually(lambda: view.available)
        for _ in faults:
            await eventually(lambda: not view.available)
            await eventually(lambda: problem_kinds(form) == ["health_check_failing"])
            faults.is_armed = False
            await eventually(lambda: view.available)


async def test_instance_is_listed_once_its_first_health_check_passes(form, faults, other):
    async with Registry(other).discover("stock") as view:
        for _ in faults:
            if faults.is_for_caller and not form.is_blocking:
                with pytest.raises(DeadlinePassed):
                    await form.enter(registration(form, faults))
                continue
            async with form.opened(registration(form, faults)) as registered:
                assert not registered.healthy
                faults.is_armed = False
                await eventually(lambda: view.available)
            await eventually(lambda: not view.available)


async def test_failed_listener_affects_neither_the_others_nor_its_next_call(form, faults, other):
    view = await form.enter(form.api.Registry(form.kv).discover("stock"))
    changes = []
    view.on_change(form.function(lambda change: faults.trigger()))
    view.on_change(form.function(lambda change: changes.append(change)))
    for _ in faults:
        changes.clear()
        await form.enter(form.api.Registry(form.kv).register("stock", ADDRESS))
        await eventually(lambda: changes)
        await faults.logged("<lambda> failed")


@plain_functions
async def test_strategy(form, faults, other):
    async with Registry(other).register("stock", ADDRESS):
        view = await form.enter(form.api.Registry(form.kv).discover("stock", strategy=Strategy(faults, fails=True)))
        for _ in faults:
            await form.check_raises(view.pick)


@plain_functions
async def test_iterator_of_tags(form, faults, other):
    def tags():
        faults.trigger()
        yield "blue"

    registry = form.api.Registry(form.kv)
    async with Registry(other).register("stock", ADDRESS, tags=["blue"]):
        view = await form.enter(registry.discover("stock"))
        for _ in faults:
            assert await form.error_of(lambda: registry.discover("stock", tags=tags())) is not None
            await form.check_raises(lambda: view.pick(tags=tags()))


@plain_functions
async def test_is_failure(form, faults, other):
    def borrow():
        with suppress(FloatingPointError), view.borrow():
            raise FloatingPointError

    async def async_borrow():
        with suppress(FloatingPointError):
            async with view.borrow():
                raise FloatingPointError

    strategy = Strategy(faults, fails=False)
    ejection = Ejection(is_failure=lambda error: bool(faults.trigger()))
    async with Registry(other).register("stock", ADDRESS):
        view = await form.enter(form.api.Registry(form.kv).discover("stock", strategy=strategy, ejection=ejection))
        for _ in faults:
            await form.check_raises(borrow if form.is_blocking else async_borrow)
            assert strategy.outstanding == 0


async def test_is_failure_for_an_exception_in_a_group(faults):
    ejection = Ejection(is_failure=lambda error: bool(faults.trigger(isinstance(error, FloatingPointError))))
    for _ in faults:
        with pytest.raises(BaseException):  # noqa: B017 - Python turns a StopIteration into a RuntimeError.
            ejection.counts(ExceptionGroup("", [FloatingPointError()]))


@plain_functions
async def test_shares_of_a_version_split(form, faults, other):
    def shares():
        faults.trigger()
        return {"1.0": 100}

    async with Registry(other).register("stock", ADDRESS, version="1.0"):
        view = await form.enter(form.api.Registry(form.kv).discover("stock", strategy=VersionSplit(shares)))
        for name in faults:
            error = await form.error_of(view.pick)
            if isinstance(ERRORS[name](), Exception):
                assert error is None
                assert faults.is_logged("VersionSplit got no valid shares")
            else:
                assert error is not None
            faults.is_armed = False
            await form.call(view.pick)
