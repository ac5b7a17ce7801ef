"""A service's tasks and subscriptions: one item of three fails, and the other two are handled."""

import pytest

from recipes import DeadLetter, Queue, Topic
from tests.recipes.odd_failures.forms import ASYNC
from tests.recipes.odd_failures.models import BAD, item_model
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

NUMBERS = (1, BAD, 3)


class Application:
    """A service with one handler, of which one part fails for ``BAD``."""

    def __init__(self, form, faults, part):
        self.svc = form.service()
        self.handled = set()
        self.dead_letters = []
        self._form = form
        self._faults = faults
        self._part = part
        model = item_model(faults, part)
        retried = set()

        def handle_one(item: model) -> None:
            self._handle([item])

        def handle_many(items: list[model]) -> None:
            self._handle(items)

        def on_dead_letter(letter):
            # A hook that has failed is called again, perhaps while the next fault is tested.
            letter_id = letter.message.id if isinstance(letter, DeadLetter) else letter.id
            if letter_id not in retried:
                self.dead_letters.append(letter)
            if part == "on_dead_letter":
                retried.add(letter_id)
                faults.trigger()

        self.handle_one = form.function(handle_one)
        self.handle_many = form.function(handle_many)
        self.options = {"max_tries": 1, "timeout": 60, "on_dead_letter": form.function(on_dead_letter)}
        if "hook" in part:
            self._add_hook()

    def _handle(self, items):
        numbers = {item.number for item in items}
        self._faults.trigger(self._part.startswith("handler") and BAD in numbers)
        if self._part == "on_dead_letter" and BAD in numbers:
            raise ValueError("the item is unwanted")
        self.handled.update(numbers)

    def _add_hook(self):
        def trigger(call, part):
            if call.kind != "dead_letter":
                items = call.arguments.get("items") or [call.arguments["item"]]
                self._faults.trigger(self._part == part and any(item.number == BAD for item in items))

        def hook(call):
            trigger(call, "hook before")
            yield
            trigger(call, "hook after")

        async def async_hook(call):
            trigger(call, "hook before")
            yield
            trigger(call, "hook after")

        self.svc.around(async_hook if self._form.name == ASYNC else hook)

    async def check(self, send, *, has_dead_letters=True):
        """Start the service, and call ``send`` for each fault."""
        await self._form.enter(self.svc)
        for _ in self._faults:
            self.handled.clear()
            self.dead_letters.clear()
            await send()
            await eventually(lambda: self.handled >= {1, 3})
            if has_dead_letters:
                await eventually(lambda: self.dead_letters)
                assert len(self.dead_letters) == 1
            await self._faults.logged()


@pytest.mark.parametrize(
    "part",
    [
        "handler",
        "handler in a hook",
        "handler with retry_on",
        "validator",
        "hook before",
        "hook after",
        "on_dead_letter",
    ],
)
async def test_task(form, faults, other, part):
    app = Application(form, faults, part)
    if "retry_on" in part:
        app.options.update(max_tries=2, retry_delay=0, retry_on=(OSError, StopAsyncIteration))
    app.svc.task(name="work", **app.options)(app.handle_one)
    queue = Queue(other, "work")
    await app.check(lambda: queue.put_many([{"item": {"number": number}} for number in NUMBERS]))


def publisher(kv):
    topic = Topic(kv, "items")
    return lambda: topic.publish_many([{"number": number} for number in NUMBERS])


@pytest.mark.parametrize("part", ["handler", "validator", "on_dead_letter"])
async def test_subscription(form, faults, other, part):
    app = Application(form, faults, part)
    app.svc.topic("items", shards=1)
    app.svc.subscribe("items", replay=True, **app.options)(app.handle_one)
    await app.check(publisher(other))


@pytest.mark.parametrize("part", ["handler", "validator", "factory", "dataclass", "hook before"])
async def test_batch_handler(form, faults, other, part):
    app = Application(form, faults, part)
    app.svc.topic("items", shards=1)
    app.svc.subscribe("items", replay=True, batch=10, retry_delay=0, **app.options)(app.handle_many)
    await app.check(publisher(other))


@pytest.mark.parametrize("part", ["handler", "validator"])
async def test_broadcast_handler(form, faults, other, part):
    app = Application(form, faults, part)
    app.svc.subscribe("items", broadcast=True)(app.handle_one)
    await app.check(publisher(other), has_dead_letters=False)
