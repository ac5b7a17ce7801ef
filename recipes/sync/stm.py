"""The blocking proxies of :mod:`recipes.stm`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import stm as source
from recipes._base.models import to_value
from recipes.stm import T
from recipes.sync.bridge import BlockingProxy, call, inner_client, run, working

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from recipes._base.models import Storable
    from recipes.client.types import LeaseLike
    from recipes.stm import Isolation
    from recipes.sync.client import Client


class Transaction(BlockingProxy):
    """What the function of :meth:`STM.run` reads and writes with.

    Attributes:
        revision: The revision of the first read, 0 before it.
    """

    _inner: source.Transaction

    def __init__(self, client: Client, isolation: Isolation) -> None:
        self._inner = call(source.Transaction, inner_client(client), isolation)

    @property
    def revision(self) -> int:
        """The revision of the first read, 0 before it."""
        return self._inner.revision

    def get(self, key: str | bytes) -> bytes | None:
        """Return a key's value, None when there is no such key. Own writes are seen."""
        return run(self._inner.get(key))

    def put(self, key: str | bytes, value: Storable, *, lease: LeaseLike | None = None) -> None:
        """Write a key at the end, if the transaction succeeds."""
        call(self._inner.put, key, to_value(value), lease=lease)

    def delete(self, key: str | bytes) -> None:
        """Delete a key at the end, if the transaction succeeds."""
        call(self._inner.delete, key)


class STM(BlockingProxy):
    """Runs transactions.

    Args:
        client: The client.
        isolation: What they are protected from; see :mod:`recipes.stm`.

    ::

        def transfer(tx: Transaction) -> int:
            ada, bob = int(tx.get("ada") or 0), int(tx.get("bob") or 0)
            tx.put("ada", str(ada - 5))
            tx.put("bob", str(bob + 5))
            return ada - 5

        left = STM(kv).run(transfer)
    """

    _inner: source.STM

    def __init__(self, client: Client, *, isolation: Isolation = "serializable-snapshot") -> None:
        self._inner = call(source.STM, inner_client(client), isolation=isolation)

    def run(self, function: Callable[[Transaction], T], *, timeout: float | timedelta | None = None) -> T:
        """Run a function until it has run undisturbed.

        Args:
            function: Reads and writes through its argument alone, since it may run several times.
            timeout: Seconds to try; for ever when None.

        Returns:
            What the function returned in the run that counts.

        Raises:
            TimeoutError: others were always faster; nothing was written.
            OutcomeUnknownError: the answer to the final write was lost. Have the function write a key that tells, and
                read it first, if it must not happen twice.
            ClientError: the servers refused.
        """
        return run(self._inner.run(working(function), timeout=timeout))
