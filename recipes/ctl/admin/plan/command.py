"""The command's arguments, output and exit code."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, redirect_stdout
from dataclasses import asdict
from typing import Any

from recipes._core.quantities import many
from recipes.ctl.admin.plan.checks import make_plan
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.core.application import print_json
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, as_command_error, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.sidecar.inspected_service import inspected_service
from recipes.ctl.sidecar.serve import connect_as_command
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
    # Send anything that the application prints to stderr, so that it does not end up in the JSON output.
    with redirect_stdout(sys.stderr), ExitStack() as inspection:
        service = _load(invocation, target, inspection)
        plan = _read_plan(invocation, service, target)
    needs_decision = any(one.needs_decision for one in plan.findings)
    if printer.name == "json":
        record = {
            "service": service.name,
            "needs_decision": needs_decision,
            "findings": [asdict(one) | {"needs_decision": one.needs_decision} for one in plan.findings],
            "warnings": [asdict(one) for one in plan.warnings],
            "advice": [asdict(one) for one in plan.advice],
            "unchecked": [asdict(one) for one in plan.unchecked],
        }
        print_json(invocation, record)
    else:
        for line in _lines(service.name, plan):
            invocation.line(line)
    if needs_decision or (plan.warnings and invocation.flags.on("strict")):
        raise CommandError(EXIT_NEEDS_DECISION, None)


def _load(invocation: Invocation, target: str, inspection: ExitStack) -> BaseService[Any]:
    """Import the service. No service can start until ``inspection`` is closed."""
    module, _, name = target.partition(":")
    if not module or not name or module.startswith("."):
        raise bad_args("plan takes a module and the Service in it: kvctl plan shop.orders:svc")
    try:
        service = inspection.enter_context(inspected_service(invocation, module, name))
    except SystemExit as error:
        # Report the module's SystemExit as a usage error, because its exit code could be mistaken for the result of the
        # plan.
        raise bad_args(f"importing {module} raised {error!r}; name a module that only declares the service") from None
    with as_command_error(EXIT_ERROR, TypeError, ValueError):
        for declaration in service._runtime.declarations:
            if declaration.resolve is not None:
                declaration.resolve()
    return service


def _read_plan(invocation: Invocation, service: BaseService[Any], target: str) -> Plan:
    """Connect as ``kvctl serve`` does, and run the checks on the kind of loop that the service would use."""
    runtime = service._runtime
    connect_as_command(invocation, runtime.connection)

    async def read() -> Plan:
        async with runtime.client:
            return await make_plan(service, target, invocation.flags.text("renamed-from"))

    with as_command_error(EXIT_ERROR, RecipeError):
        return bridge.run(read()) if runtime.is_blocking else asyncio.run(read())


def _lines(service: str, plan: Plan) -> Iterator[str]:
    decisions = [one for one in plan.findings if one.needs_decision]
    changes = [one for one in plan.findings if not one.needs_decision]
    if decisions:
        yield "Needs a decision:"
        yield from _with_remedies(decisions)
    if plan.warnings:
        yield "Warnings:"
        yield from _with_remedies(plan.warnings)
    if changes:
        yield "Changes:"
        yield from (f"  {one.subject}: {one.effect}" for one in changes)
    if plan.unchecked:
        yield "Not checked:"
        yield from (f"  {one.subject}: {one.reason}" for one in plan.unchecked)
    if plan.advice:
        yield "Advice:"
        for advice in plan.advice:
            yield f"  {listed(advice.subjects)}: {advice.effect}"
            yield f"    {advice.remedy}"
    yield f"Service {service}: {_summary(plan, len(decisions))}."


def _with_remedies(findings: Iterable[Finding]) -> Iterator[str]:
    for finding in findings:
        yield f"  {finding.subject}: {finding.effect}"
        yield f"    {finding.remedy}"
        yield from (f"      {command}" for command in finding.commands)


def _summary(plan: Plan, decisions: int) -> str:
    reservations = []
    if plan.warnings:
        reservations.append(f"there {'is' if len(plan.warnings) == 1 else 'are'} {many(len(plan.warnings), 'warning')}")
    if decisions:
        return ", and ".join([f"{many(decisions, 'finding needs', 'findings need')} a decision", *reservations])
    if plan.unchecked:
        reservations.append(f"{many(len(plan.unchecked), 'check is', 'checks are')} incomplete")
    if reservations:
        return f"no finding needs a decision, but {', and '.join(reservations)}"
    return "no finding needs a decision" if plan.findings else "no changes found"
