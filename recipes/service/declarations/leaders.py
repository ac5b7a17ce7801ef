"""``@svc.leader``: a function that runs on the elected instance."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import (
    TypeVar,
)

from recipes._base.arguments import plain_name
from recipes.locks.election import Election, lead_on_host
from recipes.service.core import ServiceCore
from recipes.service.declaration_record import DEFAULT_POOL, Declaration
from recipes.service.handler_invocation import without_arguments
from recipes.service.handler_signature import HandlerSignature
from recipes.service.workload import pool_name

F = TypeVar("F", bound=Callable[..., object])


class LeaderDeclarations(ServiceCore):
    """Declares leaders."""

    def leader(self, name: str, *, pool: str = DEFAULT_POOL) -> Callable[[F], F]:
        """Run the decorated function on one instance at a time; see :meth:`recipes.Election.run`.

        An async function is cancelled when the leadership is lost or the service stops. A plain function cannot be
        cancelled: it must take a ``Leadership`` parameter and return once ``leadership.revoked`` is set.

        Args:
            name: What is led. The election's name is ``leaders/SERVICE/NAME``.
            pool: Only processes that run this pool are candidates; see :meth:`serve`.
        """
        if not isinstance(name, str):
            raise TypeError('@leader takes a name: write @svc.leader("reconciler")')
        election = f"leaders/{self.name}/{plain_name('leader', name)}"

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "leader")
            signature.check_no_arguments()
            invoke = self._invoker(function, signature, "leader", election)
            handler = without_arguments(invoke)
            if not signature.is_async and signature.context is None:
                raise TypeError(
                    f"{signature.label}: a plain function cannot be cancelled; add a parameter 'leadership: "
                    "Leadership' and return once leadership.revoked is set"
                )

            def run() -> Awaitable[None]:
                candidate = Election(self._runtime.client, election, ttl=self._ttl)
                return lead_on_host(candidate, self._runtime.host, handler)

            self._runtime.declare(
                Declaration(
                    kind="leader", name=election, function=function, invoke=invoke, run=run, pool=pool_name(pool)
                )
            )
            return function

        return decorate
