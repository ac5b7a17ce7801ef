"""Writes that run the application's code first. They store everything or nothing."""

import pytest

from tests.recipes.odd_failures.forms import native_functions, plain_functions
from tests.recipes.odd_failures.models import BAD, item_model

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def check_write(form, faults, kv, write):
    """Check a write for each fault. Only that write may change the store in the meantime."""

    async def revision():
        found = await kv.range("", prefix=True, keys_only=True)
        return max((item.mod_revision for item in found), default=0)

    for _ in faults:
        before = await revision()

        async def has_written(before=before):
            return await revision() > before

        await form.check_raises(write, has_written=has_written)
        assert await has_written()


@plain_functions
@pytest.mark.parametrize("part", ["serializer", "validator"])
@pytest.mark.parametrize("method", ["publish", "publish_many", "put", "put_many", "enqueue_many"])
async def test_model(form, faults, other, method, part):
    """The validator runs when the library checks that the written JSON can be read back."""
    model = item_model(faults, part)
    items = [model(number=number) for number in (1, BAD, 3)]
    topic = form.api.Topic(form.kv, "items")
    queue = form.api.Queue(form.kv, "items")

    @form.service().task(name="work")
    def task(item: model) -> None: ...

    writes = {
        "publish": lambda: topic.publish(items[1]),
        "publish_many": lambda: topic.publish_many(items),
        "put": lambda: queue.put(items[1]),
        "put_many": lambda: queue.put_many(items),
        "enqueue_many": lambda: task.enqueue_many([{"item": item} for item in items]),
    }
    await check_write(form, faults, other, writes[method])


@plain_functions
@pytest.mark.parametrize("part", ["serializer", "validator"])
async def test_model_in_a_prepared_write(form, faults, part):
    model = item_model(faults, part)
    items = [model(number=number) for number in (1, BAD, 3)]
    topic = form.api.Topic(form.kv, "items")
    for _ in faults:
        await form.check_raises(lambda: topic.prepare_publish_many(items))


def failing_iterator(faults, first, second):
    yield first
    faults.trigger()
    yield second


@plain_functions
async def test_iterator_of_task_arguments(form, faults, other):
    @form.service().task(name="work")
    def task(number: int) -> None: ...

    await check_write(
        form, faults, other, lambda: task.enqueue_many(failing_iterator(faults, {"number": 1}, {"number": 2}))
    )


@plain_functions
async def test_iterator_of_lock_names(form, faults):
    for _ in faults:
        await form.check_raises(lambda: form.api.MultiLock(form.kv, failing_iterator(faults, "a", "b")))


@native_functions
async def test_stm_function(form, faults, other):
    def change(transaction):
        transaction.put("key", "value")
        faults.trigger()

    await check_write(form, faults, other, lambda: form.api.STM(form.kv).run(form.function(change)))


@plain_functions
@pytest.mark.parametrize("part", ["compute", "along"])
async def test_counter_function(form, faults, other, part):
    def compute(old):
        faults.trigger(part == "compute")
        return (old or 0) + 1

    def along(new):
        faults.trigger(part == "along")
        return []

    counter = form.api.Counter(form.kv, "count")
    await check_write(form, faults, other, lambda: counter.change(compute, along=along))
