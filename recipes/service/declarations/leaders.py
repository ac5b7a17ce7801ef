"""``@svc.leader``: a function that runs on the elected instance."""

from __future__ import annotations

from collections.abc import Awaitable

from recipes.locks.election import Election, lead_on_host
from recipes.service.declarations.handler_invocation import Invoker
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.handlers.handler_signature import F, HandlerSignature
from recipes.service.handlers.workload import pool_name
from recipes.service.runtime import Runtime


def declare_leader(runtime: Runtime, election: str, function: F, *, pool: str) -> F:
    """Declare a candidate in an election."""
    signature = HandlerSignature(function, "leader")
    signature.check_no_arguments()
    invoke = Invoker(runtime, function, signature, "leader", election)
    if not signature.is_async and signature.context is None:
        raise TypeError(
            f"{signature.label}: a plain function cannot be cancelled; add a parameter 'leadership: "
            "Leadership' and return once leadership.revoked is set"
        )

    def run() -> Awaitable[None]:
        candidate = Election(runtime.client, election, ttl=runtime.ttl)
        return lead_on_host(candidate, runtime.host, invoke.handler())

    runtime.declare(
        Declaration(kind="leader", name=election, function=function, invoke=invoke, run=run, pool=pool_name(pool))
    )
    return function
