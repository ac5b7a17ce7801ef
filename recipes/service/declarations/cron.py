"""``@svc.cron``: a function that runs on a schedule."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, timedelta, tzinfo
from functools import partial
from typing import (
    Literal,
    TypeVar,
)

from recipes._base.callables import Handler
from recipes.jobs.cron.cron import Cron, check_overlap, run_on_host
from recipes.service.core import ServiceCore
from recipes.service.declaration_record import DEFAULT_POOL, Declaration
from recipes.service.handler_invocation import without_arguments
from recipes.service.handler_signature import HandlerSignature
from recipes.service.workload import pool_name

F = TypeVar("F", bound=Callable[..., object])


class CronDeclarations(ServiceCore):
    """Declares cron jobs."""

    def cron(
        self,
        schedule: str | int | timedelta,
        *,
        name: str | None = None,
        zone: str | tzinfo = UTC,
        overlap: Literal["skip", "wait", "allow"] = "skip",
        retry: bool = False,
        late: float | timedelta = 60.0,
        timeout: float | timedelta | None = None,
        pool: str = DEFAULT_POOL,
    ) -> Callable[[F], F]:
        """Run the decorated function on a schedule: once per cluster, however many processes run the service.

        A parameter annotated with ``Fire`` receives the scheduled time, its guard and its fencing token.

        Args:
            schedule: A cron expression such as ``"0 3 * * *"``, or an interval in whole seconds.
            name: The job's name. Defaults to ``SERVICE.FUNCTION``.
            zone: The time zone of the expression, such as ``"Europe/Berlin"``.
            overlap: What happens to a scheduled time while the previous run is still in progress.
            retry: Whether a run that fails, or whose process dies, is retried (five attempts in all).
            late: Seconds after its time in which a run may still start.
            timeout: Seconds after which a run fails. Defaults to no limit.
            pool: Only processes that run this pool run the job; see :meth:`serve`.
        """
        if callable(schedule):
            raise TypeError('@cron takes a schedule: write @svc.cron("0 3 * * *")')
        check_overlap(overlap)

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "cron")
            signature.check_no_arguments()
            job_name = self._name_of(function, signature, name)
            invoke = self._invoker(function, signature, "cron", job_name)
            create = partial(Cron, name=job_name, schedule=schedule, zone=zone, late=late, retry=retry, ttl=self._ttl)
            create(self._runtime.client)  # validates the arguments now
            Handler(function, timeout)

            async def run() -> None:
                async with create(self._runtime.client) as job:
                    handler = without_arguments(invoke)
                    await run_on_host(
                        job, self._runtime.host, handler, overlap=overlap, timeout=timeout, drain=self._drain
                    )

            self._runtime.declare(
                Declaration(
                    kind="cron",
                    name=job_name,
                    schedule=schedule,
                    zone=zone,
                    function=function,
                    invoke=invoke,
                    run=run,
                    concurrency=None if overlap == "allow" else 1,
                    pool=pool_name(pool),
                )
            )
            return function

        return decorate
