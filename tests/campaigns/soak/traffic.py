"""Those who give work in the soak, and the one who collects what was done. They run in the judge's process."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from functools import partial

from tornado.httpclient import AsyncHTTPClient, HTTPClientError

from recipes import (
    Client,
    ClientError,
    ConfigStore,
    Delete,
    Discovery,
    NoInstanceError,
    OutcomeUnknownError,
    Topic,
    Work,
)
from recipes.errors import is_transient
from tests.campaigns.soak.fleet import KEEP_SECONDS
from tests.campaigns.soak.record import Record, Run, Task
from tests.campaigns.soak.web import CONFIG, Reply

PAUSE_SECONDS = 0.15
"""Between two tasks of a kind: about five a second, which leaves the machine room for faults."""

COLLECT_SECONDS = 0.5
COLLECT_KEYS = 100
"""Keys collected at a time, below the limit of 128 operations of a txn."""

CUSTOMERS = 5
MESSAGES_KEPT = 2000

EDITION_SECONDS = 2.0
HONEST_SECONDS = 3.0
"""A configuration that is older than the newest by more than this must say that it is out of touch."""

PATIENCE_SECONDS = 90.0
"""How long anything may take after a fault before somebody counts as stopped."""


class StoppedError(AssertionError):
    """Something did not go on in time."""


class Traffic:
    """Gives orders, pictures, messages and configurations, and collects runs.

    Args:
        kv: A client in the soak's namespace.
        record: What happened, written all the while.

    Attributes:
        shop: The web service's workers, as their callers find them.
        owners: Who owns each partition, by number.
        answered: The process ids of web workers that answered, with the time of their last answer.
    """

    def __init__(self, kv: Client, record: Record, shop: Discovery) -> None:
        self.shop = shop
        self.owners: dict[str, str] = {}
        self.answered: dict[str, float] = {}
        self.latest: dict[tuple[str, str], int] = defaultdict(int)
        """The revision of the last run, by process and kind."""
        self._kv = kv
        self._record = record
        self._collected = asyncio.Condition()
        self._editions: deque[tuple[float, int]] = deque([(0.0, 0)], maxlen=100)
        self._tasks: list[asyncio.Task[None]] = []
        self._collector: asyncio.Task[None] | None = None

    # sending work

    async def give(self) -> None:
        """Give work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for work in (self._order(), self._submit(), self._publish(), self._configure()):
                tasks.create_task(work)

    async def _submit(self) -> None:
        work = Work(self._kv, "pictures", keep=KEEP_SECONDS)
        for number in itertools.count():
            name = f"p{number}"
            await self._given(Task("picture", name), partial(work.submit, name))

    async def _publish(self) -> None:
        topic = Topic(self._kv, "news", keep_messages=MESSAGES_KEPT)
        for number in itertools.count():
            customer = f"c{number % CUSTOMERS}"
            name = f"{customer}:{number // CUSTOMERS}"
            await self._given(Task("message", name), partial(topic.publish, name, key=customer))

    async def _given(self, task: Task, give: Callable[..., Awaitable[object]]) -> None:
        """Give a task once; after an unknown outcome the call is repeated with the error's id, as documented."""
        self._record.given[task] = False
        unknown: str | None = None
        while not self._record.given[task]:
            try:
                await give(id=unknown)
                self._record.given[task] = True
            except OutcomeUnknownError as error:
                unknown = error.id
            except ClientError as error:
                if not is_transient(error):
                    raise
            await asyncio.sleep(PAUSE_SECONDS)

    async def _configure(self) -> None:
        store = ConfigStore(self._kv, CONFIG)
        for edition in itertools.count(1):
            await self._configured(store, edition)
            await asyncio.sleep(EDITION_SECONDS)

    async def _configured(self, store: ConfigStore, edition: int) -> None:
        while True:
            try:
                await store.publish(json.dumps({"edition": edition}))
            except ClientError as error:
                if not is_transient(error):
                    raise
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                self._editions.append((time.monotonic(), edition))
                return

    async def _order(self) -> None:
        http = AsyncHTTPClient(force_instance=True)
        calls: set[asyncio.Task[None]] = set()
        try:
            for number in itertools.count():
                # Make each call in its own task, so that an unresponsive worker does not delay the other calls.
                call = asyncio.create_task(self._call(http, f"o{number}"))
                calls.add(call)
                call.add_done_callback(calls.discard)
                await asyncio.sleep(PAUSE_SECONDS)
        finally:
            if calls:
                await asyncio.wait(calls)
            http.close()

    async def _call(self, http: AsyncHTTPClient, name: str) -> None:
        """Order something from a worker of the web service."""
        task = Task("order", name)
        try:
            async with self.shop.borrow() as worker:
                self._record.given[task] = False
                answer = await http.fetch(
                    f"http://{worker.address}/{name}", method="POST", body=b"", request_timeout=PATIENCE_SECONDS
                )
        except (NoInstanceError, HTTPClientError, OSError):
            # The worker did not respond, or could not reach the cluster, so the order may or may not have been
            # accepted.
            return
        self._record.given[task] = True
        pid = worker.metadata["pid"]
        self.answered[pid] = time.monotonic()
        self._judge_edition(pid, json.loads(answer.body))

    def _judge_edition(self, pid: str, reply: Reply) -> None:
        """A configuration is current, or says for how long it may not be."""
        before = reply["at"] - HONEST_SECONDS
        newest = max((edition for at, edition in self._editions if at < before), default=0)
        if reply["edition"] < newest and reply["stale"] == 0:
            self._record.broken.append(
                f"web worker {pid} has edition {reply['edition']} and calls it current; {newest} was there before"
            )

    # collecting results

    async def collect(self) -> None:
        """Take note of what was done, and remove it, until cancelled."""
        while True:
            try:
                more = await self._collect()
            except ClientError as error:
                if not is_transient(error):
                    raise
                more = False
            async with self._collected:
                self._collected.notify_all()
            if not more:
                await asyncio.sleep(COLLECT_SECONDS)

    async def _collect(self) -> bool:
        """Take a batch; return whether there is more."""
        found = await self._kv.range("done/", prefix=True, limit=COLLECT_KEYS)
        for item in found:
            _, kind, name, run = item.key.split("/")
            who, tenure = item.text.split(" ")
            self._record.runs[Task(kind, name)].setdefault(run, Run(who, tenure, item.create_revision))
            self.latest[who, kind] = max(self.latest[who, kind], item.create_revision)
        if found:
            await self._kv.txn(then=[Delete(item.key) for item in found])
        for item in await self._kv.range("owner/", prefix=True):
            self.owners[item.key.rpartition("/")[2]] = item.text.partition(" ")[2]
        broken = [item.text for item in await self._kv.range("broken/", prefix=True)]
        self._record.broken += [text for text in broken if text not in self._record.broken]
        return found.more

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait until something holds, looking after each collection.

        Raises:
            StoppedError: it took too long.
        """
        try:
            async with asyncio.timeout(PATIENCE_SECONDS), self._collected:
                await self._collected.wait_for(condition)
        except TimeoutError:
            raise StoppedError(f"{what}: not within {PATIENCE_SECONDS:g} s") from None
