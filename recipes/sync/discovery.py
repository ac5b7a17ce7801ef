"""The blocking proxies of :mod:`recipes.discovery`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import discovery as source
from recipes.sync.bridge import Within, answering, call, inner_client, run, telling
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from datetime import timedelta
    from pathlib import Path
    from typing import Self

    from recipes.balancing import Ejection, Strategy
    from recipes.discovery import InstanceChange
    from recipes.formats import Format
    from recipes.instance import Instance
    from recipes.sync.client import Client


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

        with Registry(kv).discover("payments") as payments:
            instance = payments.pick()
    """

    _inner: source.Discovery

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
        self._inner = call(
            source.Discovery,
            inner_client(client),
            service,
            strategy=strategy,
            tags=tags,
            ejection=ejection,
            cache=cache,
            format=format,
            wait=wait,
        )

    @property
    def service(self) -> str:
        """The service's name."""
        return self._inner.service

    @property
    def invalid_records(self) -> int:
        """How many records could not be read."""
        return self._inner.invalid_records

    @property
    def instances(self) -> tuple[Instance, ...]:
        """All known instances, ordered by id, whatever their status."""
        return call(lambda: self._inner.instances)

    @property
    def available(self) -> tuple[Instance, ...]:
        """The instances that want calls, ordered by id."""
        return call(lambda: self._inner.available)

    @property
    def revision(self) -> int:
        """The revision up to which the view is known to be current."""
        return call(lambda: self._inner.revision)

    @property
    def stale_seconds(self) -> float:
        """For how long the view has been out of touch with the servers; 0 while it is in touch."""
        return call(lambda: self._inner.stale_seconds)

    def pick(self, *, strategy: Strategy | None = None, key: str | None = None, tags: Iterable[str] = ()) -> Instance:
        """Choose an instance for a call.

        Args:
            strategy: Choose by this one instead of the view's.
            key: What the call is about, for :class:`~recipes.balancing.Rendezvous`.
            tags: Only among the instances that have all of these.

        Raises:
            NoInstanceError: no instance wants calls.
        """
        return call(self._inner.pick, strategy=strategy, key=key, tags=tags)

    def borrow(
        self, *, strategy: Strategy | None = None, key: str | None = None, tags: Iterable[str] = ()
    ) -> Within[Instance]:
        """Choose an instance, count it as busy during the body, and report how it went.

        The arguments are those of :meth:`pick`.

        Raises:
            NoInstanceError: no instance wants calls.
        """
        return Within(call(self._inner.borrow, strategy=strategy, key=key, tags=tags))

    def report(self, instance: Instance, *, failed: bool) -> None:
        """Tell how a call went, for those who do not use :meth:`borrow`; matters with ``ejection``.

        Args:
            instance: Whom it went to.
            failed: Whether the instance is to blame.
        """
        call(self._inner.report, instance, failed=failed)

    def wait_for(
        self, condition: Callable[[Discovery], bool] | None = None, *, timeout: float | timedelta | None = None
    ) -> Discovery:
        """Wait until a condition holds, looking at each change.

        Args:
            condition: What to wait for; by default that an instance wants calls.
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it did not come true in time.
        """
        return cast(
            "Discovery",
            self._wrap(run(self._inner.wait_for(None if condition is None else answering(condition), timeout=timeout))),
        )

    def on_change(self, listener: Callable[[InstanceChange], object]) -> Callable[[InstanceChange], object]:
        """Have ``listener(change)`` called at each change; usable as a decorator. It must not block."""
        call(self._inner.on_change, telling(listener))
        return listener

    def open(self) -> Self:
        """List the instances and begin to follow.

        Raises:
            ClientError: the servers could not be asked, and there is no cache to begin with.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Stop following."""
        run(self._inner.close())
