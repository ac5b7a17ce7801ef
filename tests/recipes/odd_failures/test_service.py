"""A service's cron jobs, leader functions, locked functions and resources."""

from collections import Counter

import pytest

from tests.recipes.odd_failures.faults import ERRORS, is_logged_for, subject_of
from tests.recipes.odd_failures.forms import ASYNC, native_functions
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.mark.parametrize("kind", ["cron", "leader"])
async def test_function_is_called_again(form, caplog, kind):
    """Each fault has a function of its own, so that the waits for the second calls overlap."""
    svc = form.service()
    calls = Counter()

    def declare(name):
        def work() -> None:
            calls[name] += 1
            if calls[name] == 1:
                raise ERRORS[name]()

        def lead(leadership: form.api.Leadership) -> None:
            work()

        if kind == "cron":
            svc.cron(1, name=subject_of(name))(form.function(work))
        else:
            svc.leader(subject_of(name))(form.function(lead))

    for name in ERRORS:
        declare(name)
    async with form.opened(svc):
        await eventually(lambda: all(calls[name] > 1 for name in ERRORS))
    assert [name for name in ERRORS if not is_logged_for(name, caplog)] == []


@native_functions
async def test_locked_function(form, faults):
    def work():
        faults.trigger()

    locked = form.service().locked("lock", timeout=30)(form.function(work))
    for _ in faults:
        await form.check_raises(locked)


def service_with_resources(form, faults, part, closed):
    """Return a service with two resources. The second fails, and the first notes that it was closed."""

    def first():
        try:
            yield
        finally:
            closed.append("first")

    def second():
        faults.trigger(part == "open")
        yield
        faults.trigger(part == "close")

    async def async_second():
        faults.trigger(part == "open")
        yield
        faults.trigger(part == "close")

    svc = form.service()
    svc.resource(first)
    svc.resource(async_second if form.name == ASYNC else second)
    return svc


async def test_resource_that_fails_to_open(form, faults):
    closed = []
    svc = service_with_resources(form, faults, "open", closed)
    for _ in faults:
        closed.clear()
        await form.check_raises(svc.start)
        assert closed == ["first"]
        await form.call(svc.stop)


async def test_resource_that_fails_to_close(form, faults):
    closed = []
    svc = service_with_resources(form, faults, "close", closed)
    for _ in faults:
        closed.clear()
        await form.call(svc.start)
        await form.call(svc.stop)
        assert closed == ["first"]
        assert faults.is_logged()
