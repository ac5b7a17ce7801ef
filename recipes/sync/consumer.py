"""The blocking proxies of :mod:`recipes.queue.consumer`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes.queue import consumer as source
from recipes.sync.bridge import advance, run
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from datetime import timedelta
    from typing import Self

    from recipes.sync.job import Job


class Consumer(Openable):
    """Takes jobs from a queue, one at a time or several at once; made by ``Queue.consumer``.

    A consumer that lost its session goes on with a new one; the jobs it had are lost, and handed out again.

    An exception in the body of a loop over it ends the loop, as anywhere; ``Queue.run`` is the loop that goes on.

    ::

        with queue.consumer() as jobs:
            for job in jobs:
                with job:
                    ...
    """

    _inner: source.Consumer

    def claim(self, *, timeout: float | timedelta | None = None) -> Job:
        """Wait for the next job. Several threads may wait; outages are waited out.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            AcquireTimeoutError: there was none in time. Nothing is left behind.
            ClientError: the servers refused for good.
        """
        return cast("Job", self._wrap(run(self._inner.claim(timeout=timeout))))

    def try_claim(self) -> Job | None:
        """Return the next job if there is one at this moment, else None.

        Raises:
            ClientError: the servers refused, or could not be reached.
        """
        return cast("Job | None", self._wrap(run(self._inner.try_claim())))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        return cast("Job", self._wrap(advance(self._inner)))

    def open(self) -> Self:
        """Make the session that keeps the claims.

        Raises:
            ClientError: no lease could be had.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """End the session: jobs that are not settled are free for others at once. May be called again.

        While the servers are away this takes no longer than the client's timeout; the jobs are free after the ttl.
        """
        run(self._inner.close())
