"""A :class:`~recipes.inventory.catalog.Catalog` of a whole store that stays current.

The keys are listed once, without values, and then followed by one watch. Nothing is asked again while that runs, but
for the version of a refused configuration when it changes. A user who may not read everything gets a listing and a
watch for each range of their roles.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from kvserver.errors import Code
from kvserver.limits import LOCATED_REVISIONS_MAX
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from kvserver.proto.times_pb2 import LocateRequest
from recipes.client.backoff import Backoff
from recipes.client.client import Client
from recipes.client.keys import to_text
from recipes.client.listing import list_range
from recipes.client.types import KeyValue, RangeResult
from recipes.client.watch import WatchSink, WatchSpec
from recipes.config.reports import ConfigRefusal, read_refusal, refusals_prefix
from recipes.errors import ClientError, CompactedError
from recipes.inventory.catalog import READ_PARTS, Catalog
from recipes.inventory.layout import RecipeKind, role_of
from recipes.inventory.locks import GETS_MAX

logger = logging.getLogger(__name__)

KeyRange = tuple[bytes, bytes]
"""A first key and an end, as requests have them."""

FORGET_SECONDS = 60.0
"""How often what has long been empty is dropped."""

REREAD_SECONDS = 0.2
"""Between two readings of refusals: the instances of a program all refuse at about the same time."""


@dataclass(frozen=True, slots=True)
class RefusedConfiguration:
    """A configuration that instances do not use.

    Attributes:
        is_tree: Whether it has a key for each field.
        refusals: Who refused the version in force or the staged one, and why.
    """

    is_tree: bool
    refusals: tuple[ConfigRefusal, ...]


class Survey(WatchSink):
    """Follows what the recipes keep, for as long as :meth:`run` runs.

    Args:
        client: A client without a namespace.
        user: Its user, whose roles say where to look if not everything may be read.
        prefix: Only keys that begin so.

    Attributes:
        catalog: What there is.
        refused: The configurations that are refused, by key.
        problem: Why these two are not current, "" while they are.
        tried: Set once the first listing is there, or has failed.
    """

    def __init__(self, client: Client, *, user: str = "", prefix: bytes = b"") -> None:
        self._client = client
        self._user = user
        self._prefix = prefix
        self._ranges: list[KeyRange] = []
        self._disputed: tuple[str, ...] = ()
        """Configurations with keys of refusals. Those outlive their version when a plain put replaces it."""
        self._changed: set[str] = set()
        self._error: ClientError | None = None
        self._wake = asyncio.Event()
        self.catalog = Catalog()
        self.refused: dict[str, RefusedConfiguration] = {}
        self.problem = "the keys are still being listed"
        self.tried = asyncio.Event()

    async def run(self) -> None:
        """List and follow until cancelled; list anew after a compaction, a refusal or a restored store."""
        backoff = Backoff()
        while True:
            try:
                await self._follow()
            except ClientError as error:
                logger.info("what recipes keep is listed anew: %s", error)
                self._error, self.problem = error, error.message
                if not isinstance(error, CompactedError):
                    self.tried.set()
            await backoff.pause()

    def check(self) -> None:
        """Raise what ended the last listing or watch, unless a new one runs."""
        if self._error is not None:
            raise self._error.with_traceback(None)

    async def check_access(self) -> None:
        """Ask whether all that is followed may still be read: a watch goes on when its user loses the right.

        Raises:
            ClientError: it may not, or the servers do not answer.
        """
        await _check_access(self._client, self._ranges)

    async def _follow(self) -> None:
        self._ranges = await self._readable_ranges()
        revisions = await self._list()
        self._changed = {*self.refused, *self._find_disputed()}
        await self._read_refusals()
        self._error = None
        with ExitStack() as stack:
            watches = self._client._core.watches
            for span, revision in zip(self._ranges, revisions, strict=True):
                watches.saw_listing(revision, None)
                stack.callback(watches.add(WatchSpec(*span, progress=True), self, start_revision=revision + 1).close)
            self.problem = ""
            self.tried.set()
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(FORGET_SECONDS):
                        await self._wake.wait()
                self._wake.clear()
                await self._catch_up()
                await asyncio.sleep(REREAD_SECONDS)

    async def _list(self) -> list[int]:
        """Fill the catalog; return the revision at which each range was listed."""
        listings = [await list_recipe_keys(self._client, span) for span in self._ranges]
        keys = [kv for found, _ in listings for kv in found]
        written = await _written_by(self._client, sorted({kv.create_revision for kv in keys}))
        self.catalog.replace(keys, time.time(), written)
        return [revision for _, revision in listings]

    async def _catch_up(self) -> None:
        """Do what the watch asks for."""
        self.check()
        await self._read_refusals()
        self.catalog.forget(time.time())

    async def _readable_ranges(self) -> list[KeyRange]:
        whole = [(self._prefix or EVERY_KEY, prefix_end(self._prefix))]
        try:
            await _check_access(self._client, whole)
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED or not self._user:
                raise
            auth = self._client.auth
            granted = [one for role in await auth.roles_of(self._user) for one in await auth.permissions(role)]
            readable = [one for one in granted if "read" in one.access and one.key.startswith(self._prefix)]
            if not readable:
                raise
            return _merged((one.key, one.range_end or one.key + b"\0") for one in readable)
        return whole

    def _find_disputed(self) -> tuple[str, ...]:
        return tuple(one.name for one in self.catalog.all(RecipeKind.CONFIGURATION) if one.parts["refused"])

    async def _read_refusals(self) -> None:
        self._disputed = self._find_disputed()
        changed, self._changed = self._changed, set()
        for key in changed:
            if key in self._disputed and (found := await _refused(self._client, key)):
                self.refused[key] = found
            else:
                self.refused.pop(key, None)

    # the watches' sink

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        now = time.time()
        for event in events:
            kv = event.kv
            key = to_text(kv.key)
            role = role_of(key)
            if role is None:
                if key.startswith(self._disputed):
                    self._changed.update(name for name in self._disputed if f"{key}/".startswith(f"{name}/"))
                continue
            if event.type == kv_pb2.Event.DELETE:
                self.catalog.delete(role, now)
            else:
                self.catalog.put(role, kv, now)
            if role.kind is RecipeKind.CONFIGURATION:
                self._changed.add(role.name)
        if self._changed:
            self._wake.set()

    def on_started(self, revision: int) -> None:
        self.on_resumed()

    def on_interrupted(self) -> None:
        self.problem = "the cluster does not answer"

    def on_resumed(self) -> None:
        if self._error is None:
            self.problem = ""

    def on_failed(self, error: ClientError) -> None:
        self._error, self.problem = error, error.message
        self._wake.set()


async def list_recipe_keys(
    client: Client, span: KeyRange = (EVERY_KEY, EVERY_KEY), kinds: Collection[RecipeKind] = tuple(RecipeKind)
) -> tuple[list[kv_pb2.KeyValue], int]:
    """Return the keys of recipes in a range, whatever the client's namespace, and the revision that they are as of.

    Only those whose value a catalog needs have one.

    Raises:
        ClientError: the servers refused, or cannot be reached.
    """
    records: set[bytes] = set()

    def is_wanted(key: bytes) -> bool:
        role = role_of(to_text(key))
        if role is None or role.kind not in kinds:
            return False
        if role.part in READ_PARTS:
            records.add(key)
        return True

    found, revision = await list_range(client.rpc, *span, only_keys=is_wanted)
    for reads in _batches([(key, b"") for key in records], revision):
        answer = await client.rpc.kv.txn(rpc_pb2.TxnRequest(success=reads), read_only=True)
        found.update((kv.key, kv) for one in answer.responses for kv in one.response_range.kvs)
    return list(found.values()), revision


async def _written_by(client: Client, revisions: Sequence[int]) -> dict[int, float]:
    """Return by when revisions were written, on this machine's clock; nothing where the servers keep no times."""
    found = {}
    for start in range(0, len(revisions), LOCATED_REVISIONS_MAX):
        some = revisions[start : start + LOCATED_REVISIONS_MAX]
        try:
            answer = await client.rpc.locate(LocateRequest(revisions=some))
        except ClientError as error:  # genuine etcd, or a proxy that passes only its calls
            logger.debug("ages count from now on: %s", error)
            break
        ahead = time.time() - answer.present.unix_ms / 1000
        for revision, bracket in zip(some, answer.of_revisions, strict=True):
            if bracket.HasField("later"):
                found[revision] = bracket.later.unix_ms / 1000 + ahead
    return found


def _batches(spans: Sequence[KeyRange], revision: int = 0) -> Iterable[list[rpc_pb2.RequestOp]]:
    """Yield reads of these ranges, as many at a time as a txn may have."""
    for start in range(0, len(spans), GETS_MAX):
        yield [
            rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key, range_end=end, revision=revision))
            for key, end in spans[start : start + GETS_MAX]
        ]


async def _check_access(client: Client, spans: Sequence[KeyRange]) -> None:
    """Raise if ranges may not be read. Nothing is read: servers also check the branch of a txn that is not taken."""
    for reads in _batches(spans):
        await client.rpc.kv.txn(rpc_pb2.TxnRequest(failure=reads), read_only=True)


def _merged(spans: Iterable[KeyRange]) -> list[KeyRange]:
    r"""Return ranges with the same keys, none of them twice.

    >>> _merged([(b"a", b"c"), (b"b", b"d"), (b"x", b"\0"), (b"y", b"z")])
    [(b'a', b'd'), (b'x', b'\x00')]
    """
    merged: list[KeyRange] = []
    for key, end in sorted(spans):
        if merged and (merged[-1][1] == EVERY_KEY or key <= merged[-1][1]):
            first, last = merged[-1]
            merged[-1] = first, EVERY_KEY if EVERY_KEY in (last, end) else max(last, end)
        else:
            merged.append((key, end))
    return merged


async def _refused(client: Client, key: str) -> RefusedConfiguration | None:
    """Return who refuses what a configuration is now; None if nobody does, or if it may not be read."""
    document = await _newest_revision(client, key)
    staged = await _newest_revision(client, f"{key}@staged")
    fields = 0 if document else await _newest_revision(client, f"{key}/", prefix=True)
    told = [read_refusal(key, item) for item in await _if_permitted(client.range(refusals_prefix(key), prefix=True))]
    current = tuple(one for one in told if one is not None and one.version in (document or fields, staged))
    return RefusedConfiguration(bool(fields), current) if current else None


async def _newest_revision(client: Client, key: str, *, prefix: bool = False) -> int:
    found = await _if_permitted(client.range(key, prefix=prefix, keys_only=True))
    return max((item.mod_revision for item in found), default=0)


async def _if_permitted(read: Awaitable[RangeResult]) -> list[KeyValue]:
    try:
        return list(await read)
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        return []
