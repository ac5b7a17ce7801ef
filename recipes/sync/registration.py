"""The blocking proxies of :mod:`recipes.registration`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import registration as source
from recipes.registration.healthcheck import CHECK_FAILURES
from recipes.sync.bridge import call, inner_client, run, working
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping, Sequence
    from datetime import timedelta
    from typing import Self

    from recipes.formats import Format
    from recipes.instance import Instance, Status
    from recipes.registration import RegistrationState
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class Registration(Openable):
    """One instance, kept registered until closed; made by ``Registry.register``.

    Attributes:
        registrations: How many times the record was written.
    """

    _inner: source.Registration

    def __init__(
        self,
        client: Client,
        instance: Instance,
        ttl: int,
        format: Format,
        check: Callable[[], bool] | None,
        check_interval: float,
        *,
        wait: bool = True,
        drain: float = 0.0,
        has_random_id: bool = False,
        check_failures: int = CHECK_FAILURES,
    ) -> None:
        self._inner = call(
            source.Registration,
            inner_client(client),
            instance,
            ttl,
            format,
            None if check is None else working(check),
            check_interval,
            wait=wait,
            drain=drain,
            has_random_id=has_random_id,
            check_failures=check_failures,
        )

    @property
    def registrations(self) -> int:
        """How many times the record was written."""
        return self._inner.registrations

    @property
    def instance(self) -> Instance:
        """The record as it is meant to be, with what was asked of the instance from outside."""
        return call(lambda: self._inner.instance)

    @property
    def state(self) -> RegistrationState:
        """Whether others can find the instance, as far as this process knows."""
        return call(lambda: self._inner.state)

    @property
    def session(self) -> Session | None:
        """The session that keeps the record now, None between two and while the health check fails."""
        return cast("Session | None", self._wrap(call(lambda: self._inner.session)))

    @property
    def healthy(self) -> bool:
        """Whether the health check lets the instance be registered; true when there is none."""
        return call(lambda: self._inner.healthy)

    def update(
        self,
        *,
        address: str | None = None,
        metadata: Mapping[str, str] | None = None,
        weight: float | None = None,
        tags: Sequence[str] | None = None,
        version: str | None = None,
        status: Status | str | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Change parts of the record, and wait until it is stored.

        Args:
            address: A new address; likewise the others.
            timeout: Seconds to wait; for ever when None. The change stays wished for when they pass.

        Raises:
            TimeoutError: the servers could not be told in time.
            ForkedError: the registration was opened before a fork.
        """
        run(
            self._inner.update(
                address=address,
                metadata=metadata,
                weight=weight,
                tags=tags,
                version=version,
                status=status,
                timeout=timeout,
            )
        )

    def registered(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the current record is stored under a live session.

        Raises:
            TimeoutError: it was not in time.
            ForkedError: the registration was opened before a fork.
        """
        run(self._inner.registered(timeout=timeout))

    def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Register, and wait until the record is stored.

        With a health check that does not pass yet, or with ``wait=False``, return before: :meth:`registered` waits.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was not in time; nothing is left behind.
            ClientError: the servers refused, or none could be reached.
        """
        return cast("Self", self._wrap(run(self._inner.open(timeout=timeout))))

    def __await__(self) -> Generator[object, None, Self]:
        """``registry.register(...)`` opens it."""
        return cast("Generator[object, None, Self]", self._wrap(call(self._inner.__await__)))

    def close(self) -> None:
        """Take the record out, after marking it as draining for the time given as ``drain``.

        A cancellation ends the draining, and then the record goes. While no server can be reached this takes no longer
        than the client's timeout, and the record ends with its lease. In a forked child this does nothing: the record
        is the parent's.
        """
        run(self._inner.close())
