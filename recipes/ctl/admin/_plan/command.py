"""The command's arguments, output and exit code."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import Any

from kvserver.system.textfile import readable
from recipes._base._quantities import many
from recipes._base.environment import split_endpoints
from recipes.ctl.admin._plan.checks import make_plan
from recipes.ctl.admin._plan.findings import Plan
from recipes.ctl.core.application import print_json
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.serve import load_service
from recipes.errors import RecipeError
from recipes.service.base import BaseService
from recipes.sync import bridge

EXIT_NEEDS_DECISION = 7


def run(invocation: Invocation) -> None:
    """Import a service, and print what starting it would change."""
    target = invocation.words[0] if len(invocation.words) == 1 else ""
    invocation.read_environment(allow_shadowing=True)
    printer = invocation.printer()
    if printer.name not in ("simple", "json"):
        raise printer.unsupported()
    with redirect_stdout(sys.stderr):  # What the application prints must not end up in the JSON.
        service = _load(target)
        plan = _read_plan(invocation, service, target)
    needs_decision = any(one.needs_decision for one in plan.findings)
    if printer.name == "json":
        record = {
            "service": service.name,
            "needs_decision": needs_decision,
            "findings": [asdict(one) | {"needs_decision": one.needs_decision} for one in plan.findings],
            "unchecked": [asdict(one) for one in plan.unchecked],
        }
        print_json(invocation, record)
    else:
        for line in _lines(service.name, plan):
            invocation.line(readable(line))
    if needs_decision:
        raise CommandError(EXIT_NEEDS_DECISION, None)


def _load(target: str) -> BaseService[Any]:
    module, _, name = target.partition(":")
    if not module or not name or module.startswith("."):
        raise bad_args("plan takes a module and the Service in it: kvctl plan shop.orders:svc")
    try:
        service: BaseService[Any] = load_service(module, name, accepts_backend=True)
    except SystemExit as error:  # Its code must not pass for the result of a plan.
        raise bad_args(f"importing {module} raised {error!r}; name a module that only declares the service") from None
    if service._runtime.loop is not None:
        raise bad_args(f"importing {module} starts the service; name a module that only declares it")
    try:
        for declaration in service._runtime.declarations:
            if declaration.resolve is not None:
                declaration.resolve()
    except (TypeError, ValueError) as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    return service


def _read_plan(invocation: Invocation, service: BaseService[Any], target: str) -> Plan:
    """Connect as ``kvctl serve`` does, and run the checks on the kind of loop that the service would use."""
    runtime = service._runtime
    connection = runtime.connection
    connection.override(invocation.settings().channel_config(split_endpoints(connection.endpoints or "")))

    async def read() -> Plan:
        async with runtime.client:
            return await make_plan(service, target, invocation.flags.text("renamed-from"))

    try:
        return bridge.run(read()) if runtime.is_blocking else asyncio.run(read())
    except RecipeError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None


def _lines(service: str, plan: Plan) -> Iterator[str]:
    decisions = [one for one in plan.findings if one.needs_decision]
    changes = [one for one in plan.findings if not one.needs_decision]
    if decisions:
        yield "Needs a decision:"
        for finding in decisions:
            yield f"  {finding.subject}: {finding.effect}"
            yield f"    {finding.remedy}"
            yield from (f"      {command}" for command in finding.commands)
    if changes:
        yield "Changes:"
        yield from (f"  {one.subject}: {one.effect}" for one in changes)
    if plan.unchecked:
        yield "Not checked:"
        yield from (f"  {one.subject}: {one.reason}" for one in plan.unchecked)
    if decisions:
        yield f"Service {service}: {many(len(decisions), 'finding needs', 'findings need')} a decision."
    elif plan.unchecked:
        incomplete = many(len(plan.unchecked), "check is", "checks are")
        yield f"Service {service}: no finding needs a decision, but {incomplete} incomplete."
    else:
        yield f"Service {service}: {'no finding needs a decision' if changes else 'no changes found'}."
