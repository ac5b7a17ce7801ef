"""Finding the instances of a service: a view kept in memory, current, and usable while the servers are away.

The view lists at a revision and follows from there (:mod:`recipes._core.prefix_mirror`); reading it never asks a
server. A record that cannot be read is left out, logged and counted; the others stay usable. With a file cache the view
can be opened while no server can be reached: the view has the last known instances then, says how old they are, and
catches up by itself.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Literal, Self

from recipes._base.callables import ask, check_function, tell
from recipes._base.instance import Instance, Status
from recipes._base.lifecycle import Condition, Openable
from recipes._core.file_cache import FileCache, Snapshot
from recipes._core.prefix_mirror import Change, Mirror
from recipes.client.client import Client
from recipes.client.forking import tell_after_fork
from recipes.client.key_ranges import to_bytes, to_text
from recipes.discovery.load_balancing import Ejection, Outliers, RoundRobin, Strategy
from recipes.errors import ClientError, NoInstanceError
from recipes.formats import Format, Native, NoInstanceRecordError

logger = logging.getLogger("recipes.discovery")

TAG_SETS_MAX = 64
"""For so many sets of tags a view remembers which instances have them."""


@dataclass(frozen=True, slots=True)
class InstanceChange:
    """One change of a view.

    Attributes:
        kind: What happened.
        instance: The instance as it is now, or was last.
        revision: The revision at which the view saw it.
    """

    kind: Literal["added", "changed", "removed"]
    instance: Instance
    revision: int


Listener = Callable[[InstanceChange], object]


class Discovery(Openable):
    """The live instances of a service; made by ``Registry.discover``.

    Args:
        client: The client.
        service: The service's name.
        strategy: How :meth:`pick` chooses.
        tags: Only instances that have all of these.
        ejection: When an instance whose calls fail is left out for a while; never when None.
        cache: A file that keeps the view.
        wait: Whether opening the view fails when no server can be reached and there is no cache.
        format: How records are written.

    Attributes:
        service: The service's name.
        invalid_records: How many records could not be read.

    ::

        async with Registry(kv).discover("payments") as payments:
            instance = payments.pick()
    """

    def __init__(
        self,
        client: Client,
        service: str,
        *,
        strategy: Strategy | None = None,
        tags: Iterable[str] = (),
        ejection: Ejection | None = None,
        cache: str | Path | None = None,
        format: Format | None = None,
        wait: bool = True,
    ) -> None:
        self._format = format if format is not None else Native()
        prefix = to_bytes(self._format.prefix(service))
        self.service = service
        self.invalid_records = 0
        self._strategy = strategy if strategy is not None else RoundRobin()
        self._tags = frozenset(tags)
        self._ejection = ejection
        self._outliers = Outliers(ejection) if ejection is not None else None
        self._cache = FileCache(cache, client.namespace + prefix) if cache is not None else None
        self._wait = wait
        self._cut = len(client.namespace) + len(prefix)
        self._instances: dict[str, Instance] = {}
        self._ready: tuple[Instance, ...] | None = None
        self._tagged: dict[frozenset[str], tuple[Instance, ...]] = {}
        self._outstanding: dict[str, int] = {}
        self._listeners: list[Listener] = []
        self._condition = Condition()
        self._mirror = Mirror(client, prefix, on_change=self._changed, on_failed=self._failed)
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Leave the calls under way to the parent; the mirror follows by itself."""
        self._outstanding = {}

    # reading

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All known instances, ordered by id, whatever their status."""
        self._mirror.check_begun()
        return tuple(self._instances[key] for key in sorted(self._instances))

    @property
    def available(self) -> tuple[Instance, ...]:
        """The instances that want calls, ordered by id."""
        if self._ready is None:
            self._ready = tuple(instance for instance in self.instances if instance.status is Status.UP)
        return self._ready

    @property
    def revision(self) -> int:
        """The revision up to which the view is known to be current."""
        return self._mirror.revision

    @property
    def stale_seconds(self) -> float:
        """For how long the view has been out of touch with the servers; 0 while it is in touch."""
        return self._mirror.stale_seconds

    def pick(self, *, strategy: Strategy | None = None, key: str | None = None, tags: Iterable[str] = ()) -> Instance:
        """Choose an instance for a call.

        Args:
            strategy: Choose by this one instead of the view's.
            key: What the call is about, for :class:`~recipes.discovery.load_balancing.Rendezvous`.
            tags: Only among the instances that have all of these.

        Raises:
            NoInstanceError: no instance wants calls.
        """
        candidates: Sequence[Instance] = self.available
        wanted = frozenset(tags)
        if wanted:
            candidates = self._having(wanted)
        if not candidates:
            raise NoInstanceError(self._why_none(wanted))
        if self._outliers is not None:
            candidates = self._outliers.keep(candidates)
        return ask((strategy or self._strategy).pick, candidates, self._outstanding, key)

    def _having(self, tags: frozenset[str]) -> tuple[Instance, ...]:
        if tags not in self._tagged:
            if len(self._tagged) >= TAG_SETS_MAX:
                self._tagged.clear()
            self._tagged[tags] = tuple(instance for instance in self.available if tags.issubset(instance.tags))
        return self._tagged[tags]

    def _why_none(self, tags: frozenset[str]) -> str:
        text = f"service {self.service!r} has no instance"
        if tags and self.available:
            return f"{text} with the tags {', '.join(sorted(tags))}; {len(self.available)} without"
        if not self._mirror.revision and not self._instances:
            return f"{text} that is known: no server has been reached yet; wait_for() waits for one"
        others = f"; {len(self._instances)} known, none of them up" if self._instances else ""
        return f"{text}{others}; wait_for() waits for one"

    @asynccontextmanager
    async def borrow(
        self, *, strategy: Strategy | None = None, key: str | None = None, tags: Iterable[str] = ()
    ) -> AsyncIterator[Instance]:
        """Choose an instance, count it as busy during the body, and report how it went.

        The arguments are those of :meth:`pick`.

        Raises:
            NoInstanceError: no instance wants calls.
        """
        instance = self.pick(strategy=strategy, key=key, tags=tags)
        counts = self._outstanding
        counts[instance.id] = counts.get(instance.id, 0) + 1
        try:
            yield instance
        except BaseException as error:
            if self._ejection is not None and self._ejection.counts(error):
                self.report(instance, failed=True)
            raise
        else:
            self.report(instance, failed=False)
        finally:
            counts[instance.id] -= 1
            if not counts[instance.id]:
                del counts[instance.id]

    def report(self, instance: Instance, *, failed: bool) -> None:
        """Tell how a call went, for those who do not use :meth:`borrow`; matters with ``ejection``.

        Args:
            instance: Whom it went to.
            failed: Whether the instance is to blame.
        """
        if self._outliers is not None and self._outliers.report(instance.id, failed=failed):
            logger.warning("service %s: calls to %s fail; leaving it out for a while", self.service, instance.address)

    async def wait_for(
        self, condition: Callable[[Discovery], bool] | None = None, *, timeout: float | timedelta | None = None
    ) -> Discovery:
        """Wait until a condition holds, looking at each change.

        Args:
            condition: What to wait for; by default that an instance wants calls.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
        """
        holds = condition if condition is not None else _has_available
        await self._condition.wait_for(
            lambda: ask(holds, self), timeout, lambda time: f"{self!r}: the condition did not come true in {time}"
        )
        return self

    def on_change(self, listener: Listener) -> Listener:
        """Have ``listener(change)`` called on the loop at each change; usable as a decorator. It must not block."""
        self._listeners.append(check_function("listener", listener))
        return listener

    # following

    def _changed(self, changes: list[Change]) -> None:
        told = []
        for change in changes:
            instance_id = to_text(change.key[self._cut :])
            before = self._instances.get(instance_id)
            after = None if change.new is None else self._read(instance_id, change.new.value)
            if after is not None:
                self._instances[instance_id] = after
                if before != after:
                    told.append(InstanceChange("changed" if before else "added", after, change.revision))
            elif before is not None:
                del self._instances[instance_id]
                if self._outliers is not None:
                    self._outliers.forget(instance_id)
                told.append(InstanceChange("removed", before, change.revision))
        self._ready = None
        self._tagged.clear()
        if self._cache is not None:
            self._cache.save(self._mirror.state)
        for happened in told:
            for listener in list(self._listeners):
                tell(f"service {self.service}: a listener", listener, happened)
        self._condition.notify_all()

    def _read(self, instance_id: str, value: bytes) -> Instance | None:
        try:
            instance = self._format.decode(self.service, instance_id, value)
        except NoInstanceRecordError:
            return None
        except (ValueError, TypeError) as error:
            self.invalid_records += 1
            logger.warning("service %s: the record of %s is left out: %s", self.service, instance_id, error)
            return None
        return instance if self._tags.issubset(instance.tags) else None

    def _failed(self, error: ClientError) -> None:
        logger.log(self._mirror.end_level, "service %s: the view does not follow any more: %s", self.service, error)
        self._condition.end(error)

    # life

    async def open(self) -> Self:
        """List the instances and begin to follow.

        Raises:
            ClientError: the servers could not be asked, and there is no cache to begin with.
        """
        known = None if self._cache is None else self._cache.load()
        if known is None and not self._wait:
            known = Snapshot({}, 0.0)
        await self._mirror.start(known)
        return self

    async def close(self) -> None:
        """Stop following."""
        await self._mirror.close()
        if self._cache is not None:
            await self._cache.close()

    def __repr__(self) -> str:
        return f"Discovery({self.service!r}, {len(self._instances)} instances, revision={self.revision})"


def _has_available(view: Discovery) -> bool:
    return bool(view.available)
