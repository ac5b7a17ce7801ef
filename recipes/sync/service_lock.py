"""``svc.lock`` of the blocking service."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from recipes.service.locks.service_lock import BaseServiceLock
from recipes.sync.bridge import wrap
from recipes.sync.locks import lock, semaphore  # noqa: F401 - wrap() must not import them in a signal handler
from recipes.sync.locks.fencing import Held


class ServiceLock(BaseServiceLock):
    """The lock of a blocking service, for a ``with`` statement."""

    def _expose(self, held: object) -> object:
        return wrap(held)

    if TYPE_CHECKING:

        def __enter__(self) -> Held: ...

    else:
        # `__aenter__` is hidden from type checkers, so that they still reject `async with`.

        def __aenter__(self, *_: object) -> NoReturn:
            raise TypeError(f"this service is blocking: write `with {self!r}`, or import Service from recipes")

        __aexit__ = __aenter__
