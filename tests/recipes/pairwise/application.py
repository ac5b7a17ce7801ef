"""Declares a row's handler on a real service.

Every handler does the same: in one transaction, it claims its items and records their effects. Its first attempt pauses
at the row's moment, and then ends as the row says. Run as a program, this module is the worker that a crash kills.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial, wraps
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pydantic import BaseModel

import recipes
import recipes.sync
from tests.recipes.pairwise.databases import DATABASES
from tests.recipes.pairwise.journal import Journal
from tests.recipes.pairwise.table import (
    DEBOUNCED,
    DECLARATIONS,
    LOCKS,
    OPTIONS,
    PLAIN,
    SETTLING,
    Callback,
    PlannedError,
    Row,
)
from tests.support.waiting import eventually

SERVICE = "shop"
NAME = "orders"
"""The name of the queue, the topic or the cron job."""

LOCK = "ledger"

RETRY_SECONDS = 0.01

SOURCES = {
    "def": """
def handler({parameters}):
    run({arguments})
""",
    "async_def": """
async def handler({parameters}):
    await run_async({arguments})
""",
    "method": """
class Handler:
    def handle(self, {parameters}):
        run({arguments})

handler = Handler().handle
""",
    "partial": """
def handle(shop, {parameters}):
    run({arguments})

handler = partial(handle, "north")
""",
    "async_object": """
class Handler:
    async def __call__(self, {parameters}):
        await run_async({arguments})

handler = Handler()
""",
    "wrapped": """
async def handle({parameters}):
    await run_async({arguments})

@wraps(handle)
def handler(*args, **kwargs):
    return handle(*args, **kwargs)
""",
}
"""Each kind of function, as source code, so that the service inspects a genuine signature."""

_is_in_hook = ContextVar("is_in_hook", default=False)


class Placed(BaseModel):
    """The model of the odd items."""

    kind: Literal["placed"] = "placed"
    item: int


class Paid(BaseModel):
    """The model of the even items."""

    kind: Literal["paid"] = "paid"
    item: int


class Item(NamedTuple):
    """A job, a message or a cron run in the handler's hands."""

    number: int
    context: Any


def payload_of(row: Row, item: int) -> Any:
    """Return what is sent for an item, and what the handler should get."""
    if row["payload"] == "model":
        return Placed(item=item) if item % 2 else Paid(item=item)
    if row["payload"] == "untyped":
        return {"item": item}
    return f"item {item}" if row["payload"] == "str" else f"item {item}".encode()


def _number_in(payload: object) -> int:
    (digit,) = filter(str.isdigit, repr(payload))
    return int(digit)


def number_of(letter: recipes.QueueItem | recipes.DeadLetter) -> int:
    """Return the number of a dead letter's item. A job has it in a header, because its arguments may be encoded."""
    return int(letter.headers["item"]) if isinstance(letter, recipes.QueueItem) else _number_in(letter.message.value)


def run_to_end(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration:
        return
    raise AssertionError("a plain handler has awaited something")


class Application:
    """A row's service, with its handler, hooks and database.

    Attributes:
        svc: The service, which is not started.
        task: The declared task, if the handler is one.
        resume: Lets the first attempt continue after its pause.
    """

    def __init__(self, row: Row, endpoint: str, namespace: str, directory: Path) -> None:
        self.row = row
        self.journal = Journal(directory)
        self.resume = threading.Event()
        self.svc: Any = (recipes.sync.Service if row["service"] == "blocking" else recipes.Service)(
            SERVICE,
            endpoints=endpoint,
            namespace=namespace,
            ttl=60,
            drain=0 if row["ending"] == "drain" else 60,
            concurrency=1 if row.has("slots") else None,
        )
        self.database = DATABASES[row["inbox"]](self.svc, directory / "shop.db")
        # Use one shard, so that the first batch contains all messages.
        self.svc.topic(NAME, shards=1)
        if row.has("around"):
            self.svc.around(self._async_hook if row["around"] == "async" else self._plain_hook)
        decorator = self._decorator()
        for models in ("Placed", "Paid") if row["declaration"] == "match" else ("Placed | Paid",):
            self.task = self._declare(decorator, self._function(models))

    # Declaring the handler.

    def _decorator(self) -> Callable[[Any], Any]:
        name, options = DECLARATIONS[self.row["declaration"]]
        for option, arguments in OPTIONS.items():
            if self.row.has(option):
                argument = arguments[self.row[option]]
                is_callback = isinstance(argument, Callback)
                options = {**options, option: self._callback(option, argument) if is_callback else argument}
        if name == "cron":
            distant_month = (datetime.now(UTC).month + 5) % 12 + 1
            return self.svc.cron(f"0 0 1 {distant_month} *", name=NAME, **options)
        if "broadcast" not in options:
            options = {"retry_delay": RETRY_SECONDS, **options}
        if name == "task":
            return self.svc.task(name=NAME, **options)
        return self.svc.subscribe(NAME[:3] if "prefix" in options else NAME, **options)

    def _declare(self, decorator: Callable[[Any], Any], function: object) -> Any:
        if not self.row.has("locked"):
            return decorator(function)
        locked = self.svc.locked(LOCK, **LOCKS[self.row["locked"]])
        return locked(decorator(function)) if self.row["locked"] == "above" else decorator(locked(function))

    def _function(self, models: str) -> object:
        row = self.row
        decorator, options = DECLARATIONS[row["declaration"]]
        annotations = {}
        if row.has("context"):
            module = "recipes.sync" if row["context"] == "sync" else "recipes"
            annotations["context"] = f"{module}.{ {'task': 'Job', 'subscribe': 'Delivery', 'cron': 'Fire'}[decorator] }"
        if row.has("payload"):
            special = {"model": models, "untyped": "", "Message": "recipes.Message"}
            annotations["payload"] = special.get(row["payload"], row["payload"])
        form = "{}: list[{}]" if "batch" in options else "{}: {}"
        source = SOURCES[row["function"]].format(
            parameters=", ".join(form.format(name, kind) if kind else name for name, kind in annotations.items()),
            arguments=", ".join(f"{name}={name}" for name in annotations),
        )
        module_globals = {
            "__name__": __name__,
            "recipes": recipes,
            "Placed": Placed,
            "Paid": Paid,
            "partial": partial,
            "wraps": wraps,
            "run": lambda **arguments: run_to_end(self._handle(**arguments)),
            "run_async": self._handle,
        }
        exec(source, module_globals)
        return module_globals["handler"]

    def _callback(self, option: str, callback: Callback) -> Callable[[Any], object]:
        def record(argument: Any) -> None:
            if option == "on_dead_letter":
                self.journal.add(option, item=number_of(argument))
            else:
                self.journal.add(option)

        async def record_async(argument: Any) -> None:
            record(argument)

        return record_async if callback.is_async else record

    def _plain_hook(self, call: recipes.HandlerCall) -> Iterator[None]:
        token = _is_in_hook.set(True)
        try:
            yield
        finally:
            _is_in_hook.reset(token)

    async def _async_hook(self, call: recipes.HandlerCall) -> AsyncIterator[None]:
        token = _is_in_hook.set(True)
        try:
            yield
        finally:
            _is_in_hook.reset(token)

    # Handling items.

    async def _handle(self, payload: Any = None, context: Any = None) -> None:
        items = self._items(payload, context)
        call = uuid.uuid4().hex
        self.journal.add("begin", call=call, items=[item.number for item in items], is_in_hook=_is_in_hook.get())
        try:
            items = await self._reach("before", items)
            await self._run_transaction(items)
            await self._reach("committed", items)
        finally:
            self.journal.add("end", call=call)

    def _items(self, payload: Any, context: Any) -> list[Item]:
        if self.row["declaration"] == "cron":
            return [Item(1, context)]
        if self.row["declaration"] != "batch":
            return [Item(self._received(payload), context)]
        contexts = context or [None] * len(payload)
        return [Item(self._received(one), its) for one, its in zip(payload, contexts, strict=True)]

    def _received(self, payload: Any) -> int:
        """Return the number of the item with this payload."""
        value = payload.value if self.row["payload"] == "Message" else payload
        number = _number_in(value)
        assert value == payload_of(self.row, number), "the payload has arrived with another type"
        return number

    async def _run_transaction(self, items: list[Item]) -> None:
        """Run the transaction where its database driver can, as the guides advise."""
        inbox = self.row["inbox"]
        if self.row["function"] in PLAIN:
            if inbox == "async":
                return self.svc.from_thread(self._transact(items))
        elif inbox == "django":
            from asgiref.sync import sync_to_async

            return await sync_to_async(run_to_end)(self._transact(items))
        elif inbox == "blocking" and not self.row.runs_on_thread:
            return await asyncio.to_thread(run_to_end, self._transact(items))
        return await self._transact(items)

    async def _transact(self, items: list[Item]) -> None:
        async with self.database.transaction() as transaction:
            new = [item for item in items if await transaction.claim(item.context)]
            for item in await self._reach("claimed", new):
                await transaction.execute(f"INSERT INTO effects VALUES ({item.number})")

    async def _reach(self, moment: str, items: list[Item]) -> list[Item]:
        """End the first attempt if this is the row's moment. Return the items that the handler goes on with."""
        row = self.row
        first = next((item for item in items if item.number == 1), None)
        if moment != row["moment"] or first is None:
            return items
        is_first_attempt = not self.journal.read("paused")
        if is_first_attempt:
            await self._pause()
        # A failed batch is split without using an attempt, so the item keeps failing until it has failed alone.
        if row["ending"] == "raise" and not self.journal.read("failed alone"):
            if len(items) == 1:
                self.journal.add("failed alone")
            raise PlannedError
        return await self._settle(first, items) if is_first_attempt else items

    async def _pause(self) -> None:
        self.journal.add("paused")
        if not self.row.runs_on_thread:
            await eventually(self.resume.is_set)
            return
        self.resume.wait()
        if self.row.leaves_thread and self.row["declaration"] in DEBOUNCED:
            # Fail before writing, because a debounced task does not promise any order for an abandoned thread's writes.
            raise PlannedError

    async def _settle(self, first: Item, items: list[Item]) -> list[Item]:
        ending = self.row["ending"]
        if ending not in SETTLING:
            return items
        waits_for_second_call = ending == "nack" and self.row["declaration"] == "debounced_waiting"
        result = getattr(first.context, ending)(**({"delay": 600} if waits_for_second_call else {}))
        if not self.row.runs_on_thread:
            await result
        if ending == "ack":
            return items
        if ending != "reject" and self.row.has("key"):
            # The batch's later messages have the same key, so they are delivered again too.
            return []
        return [item for item in items if item is not first]

    # Running the service.

    async def call(self, method: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        """Call a method of the service or of its task from an event loop."""
        if self.row["service"] == "blocking":
            return await asyncio.to_thread(method, *args, **kwargs)
        return await method(*args, **kwargs)

    async def start(self) -> None:
        """Start the service, and record that for the process that may have started this one."""
        await self.call(self.svc.start)
        self.journal.add("started")

    async def stop(self) -> None:
        """Stop the service, if it is running."""
        await self.call(self.svc.stop)


async def _work(row: str, endpoint: str, namespace: str, directory: str) -> None:
    await Application(Row(json.loads(row)), endpoint, namespace, Path(directory)).start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
