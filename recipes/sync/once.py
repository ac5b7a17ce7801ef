"""The blocking proxies of :mod:`recipes.once`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import once as source
from recipes.sync.bridge import BlockingProxy, call, enter, inner_client, leave, run

if TYPE_CHECKING:
    from datetime import timedelta
    from types import TracebackType

    from recipes.sync.client import Client
    from recipes.sync.lock import HeldLock


class Once(BlockingProxy):
    """Work that one process does, once; the others wait for it and get its result.

    Args:
        client: The client.
        name: The work's name, without slashes.
        ttl: Seconds after which the others notice that the process that does the work died.
        retry: Begin the work again when it failed or its process died.
        timeout: Seconds that ``with`` waits for another process to finish; for ever when None.
        keep: Seconds, at least, that the work counts as done; afterwards it may be done once more. For ever when None.

    Attributes:
        mine: Whether this process is the one that does the work; valid within the body.

    ::

        with Once(kv, "migration-42") as once:
            if once.mine:
                migrate()
                once.set_result("3 tables")
        print(once.result)
    """

    _inner: source.Once

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        ttl: int | timedelta = 10,
        retry: bool = False,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = None,
    ) -> None:
        self._inner = call(source.Once, inner_client(client), name, ttl=ttl, retry=retry, timeout=timeout, keep=keep)

    @property
    def name(self) -> str:
        """The work's name, without slashes."""
        return self._inner.name

    @property
    def mine(self) -> bool:
        """Whether this process is the one that does the work; valid within the body."""
        return self._inner.mine

    @property
    def held(self) -> HeldLock | None:
        """The lock under which the work is done, with its ``guard()``; None when another process did it."""
        return cast("HeldLock | None", self._wrap(call(lambda: self._inner.held)))

    @property
    def result(self) -> str:
        """The result that the process which did the work has set."""
        return call(lambda: self._inner.result)

    def set_result(self, result: str) -> None:
        """Set the result that the others get; it is stored when the body ends.

        Raises:
            RuntimeError: another process does the work.
        """
        call(self._inner.set_result, result)

    def is_done(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether the work is done."""
        return run(self._inner.is_done(timeout=timeout))

    def reset(self, *, timeout: float | timedelta | None = None) -> None:
        """Forget that the work was begun or done: it may be done once more."""
        run(self._inner.reset(timeout=timeout))

    def __enter__(self) -> Once:
        return cast("Once", self._wrap(enter(self._inner)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
