"""The blocking proxies of :mod:`recipes.cron`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from datetime import UTC
from typing import TYPE_CHECKING

from recipes import cron as source
from recipes.sync.bridge import advance, call, inner_client, leave, run, working
from recipes.sync.lifecycle import Reader

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime, timedelta, tzinfo
    from types import TracebackType
    from typing import Literal

    from recipes.cron import Fire
    from recipes.sync.client import Client


class Cron(Reader):
    """A timetable that many processes keep together: at each time, one of them runs the job.

    Args:
        client: The client; jobs are below its namespace.
        name: The job's name, without slashes.
        schedule: A cron expression such as ``"*/15 8-18 * * mon-fri"`` or ``"@daily"``, or an interval: whole
            seconds, or a ``timedelta``.
        zone: Where the expression's hours are: a name such as ``"Europe/Berlin"``, or a tzinfo.
        late: For how many seconds after its time a run may still begin, when nobody was there or free. Of several that
            were missed only the last is made up for. The others are logged as a warning, and shown by ``kvctl cron``.
        retry: Begin a run again that fails or whose process dies, five times at most.
        ttl: Seconds after which the others notice that a process died.

    ::

        def report(fire: Fire) -> None:
            write_report(fire.time)

        Cron(kv, "report", "0 3 * * mon-fri", retry=True).run(report)

    It is also an iterator of the times that fall to this process. A run has then ended when the loop goes on to
    the next time, when ``with`` is left without an exception, or with :meth:`done`. Put ``with`` around the
    loop, since an iterator cannot see that the loop's body failed.
    """

    _inner: source.Cron

    def __init__(
        self,
        client: Client,
        name: str,
        schedule: str | int | timedelta,
        *,
        zone: str | tzinfo = UTC,
        late: float | timedelta = 60.0,
        retry: bool = False,
        ttl: int | timedelta = 10,
    ) -> None:
        self._inner = call(
            source.Cron, inner_client(client), name, schedule, zone=zone, late=late, retry=retry, ttl=ttl
        )

    @property
    def name(self) -> str:
        """The job's name, without slashes."""
        return self._inner.name

    def next_time(self) -> datetime:
        """Return when the job is due next, in UTC, whoever takes it."""
        return call(self._inner.next_time)

    def run(
        self,
        handler: Callable[[Fire], None],
        *,
        overlap: Literal["skip", "wait", "allow"] = "skip",
        timeout: float | timedelta | None = None,
        retry_delay: float | timedelta = 5.0,
        drain: float | timedelta = 30.0,
    ) -> None:
        """Run ``handler(fire)`` at each time that falls to this process, until :meth:`stop`, a cancellation or Ctrl-C.

        A run whose handler raises is logged with its traceback and recorded as failed; with ``retry`` it is begun
        again, here or elsewhere. Servers that are away are waited for.

        Args:
            handler: Does one run, which has ended when it returns.
            overlap: What becomes of a time while an earlier run is under way, on whichever machine. ``"skip"``: it is
                left out, with a warning. ``"wait"``: it is begun when that run ends, unless ``late`` seconds have
                passed or the next time has come. ``"allow"``: it is begun all the same.
            timeout: Seconds after which a run has failed, and no longer counts as under way; no limit when None. A
                handler that blocks cannot be ended: put ``fire.guard()`` into what it writes.
            retry_delay: Seconds before a failed run is begun again; four times as long after each further failure.
            drain: Seconds that handlers are given to end by themselves when it is stopped.

        Raises:
            ClientError: the servers refused for good, for lack of permission say.
        """
        run(self._inner.run(working(handler), overlap=overlap, timeout=timeout, retry_delay=retry_delay, drain=drain))

    def stop(self) -> None:
        """End every :meth:`run` of this object: it begins no more runs, waits for those under way, and returns.

        If there is none, the next one returns at once. May be called by a signal's handler.
        """
        call(self._inner.stop)

    def next(self, *, timeout: float | timedelta | None = None) -> Fire:
        """Wait for a time that falls to this process.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopIteration: it was closed.
            ClientError: the servers refused.
        """
        return run(self._inner.next(timeout=timeout))

    def done(self) -> None:
        """Say that the run which the caller got has ended; with ``retry``, nobody begins it again then."""
        run(self._inner.done())

    def __next__(self) -> Fire:
        return advance(self._inner)

    def history(self, *, timeout: float | timedelta | None = None) -> list[tuple[datetime, str]]:
        """Return the last times that were taken, the newest first, each with who took it."""
        return run(self._inner.history(timeout=timeout))

    def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the job's history, claims and pending retries, atomically; return the number of keys removed.

        A process that starts afterwards runs the latest time again if it is within ``late``.

        Args:
            force: Delete it even if a process is in :meth:`run`, or has a run with a claim. Processes keep running, but
                lose their current runs. Loops that only wait for the next time are not noticed.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: processes are running; nothing was deleted.
        """
        return run(self._inner.delete(force=force, timeout=timeout))

    def close(self) -> None:
        """End it; a waiting reader sees its end. May be called again."""
        call(self._inner.close)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)
