"""Compares a service's handlers with the lists that its workers have stored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import orjson

from recipes.client.client import Client
from recipes.client.types import KeyValue
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.keys import digest_in, handler_lists_prefix, processes_prefix
from recipes.service.tasks.task_arguments import KWARGS
from recipes.service.topics.group_kinds import Kinds
from recipes.service.worker_info import ELSEWHERE, decode_declared

Described: TypeAlias = Mapping[str, Any]
"""The result of ``Declaration.describe``."""

_PREVIOUS = "the previous release"

_AFTER_REMOVAL = {
    "task": ", so this service will not run the jobs that are still enqueued for it",
    "subscription": ", so this service will not handle the messages that still arrive for it",
    "cron": "; if it was renamed, one scheduled time can run under both names",
    "leader": "; if it was renamed, both leaders run until the old release has stopped",
    "relay": ", so this service will not send the rows that are left in its table",
}
"""By kind: the risk that remains even if no work is waiting at the time of the plan."""


class HandlerId(NamedTuple):
    """What identifies a handler across releases."""

    kind: str
    name: str
    group: str = ""

    @classmethod
    def of(cls, handler: Described) -> HandlerId:
        """Return the id of a declared or stored handler."""
        return cls(handler["kind"], handler["name"], handler.get("group", ""))

    def __str__(self) -> str:
        if self.kind == "subscription":
            return f"group {self.group!r} of topic {self.name!r}"
        return f"{'cron job' if self.kind == 'cron' else self.kind} {self.name!r}"


Deployed: TypeAlias = Mapping[HandlerId, Sequence[Described]]
"""How each handler is deployed. During a rolling deploy it has several descriptions."""


async def read_deployed(plan: Plan, client: Client, service: str) -> Deployed:
    """Return the handlers that the running workers declare, or if none is running, those of the newest release."""
    lists = list(await client.range(handler_lists_prefix(service), prefix=True, sort_by="mod"))
    in_use = []
    for item in lists:
        workers = await client.range(processes_prefix(service, digest_in(item.key)), prefix=True, count_only=True)
        if workers.count:
            in_use.append(item)
    # If no worker is running and the stored lists declare different handlers, note that the plan has to guess which
    # release is deployed. Compare the lists' contents and not their number, because each worker pool of a single
    # release stores its own list.
    if not in_use and len({_declared_in(item) for item in lists}) > 1:
        plan.skip(_PREVIOUS, "no worker is running, so the plan assumes that the newest release was not rolled back")
    deployed: dict[HandlerId, list[Described]] = {}
    for item in in_use or lists[-1:]:
        for handler in _handlers_in(item):
            deployed.setdefault(HandlerId.of(handler), []).append(handler)
    return deployed


def _handlers_in(item: KeyValue) -> list[Described]:
    """Return a list's valid entries with all their fields, of which ``HandlerInfo`` has only some."""
    valid, _ = decode_declared(item.key, item.value)
    if not valid:
        return []
    handlers: list[Described] = orjson.loads(item.value)
    return handlers if len(valid) == len(handlers) else [*handlers, *handlers[0][ELSEWHERE]]


def _declared_in(item: KeyValue) -> frozenset[tuple[HandlerId, Kinds | None]]:
    return frozenset((HandlerId.of(handler), kinds_of(handler)) for handler in _handlers_in(item))


def kinds_of(subscription: Described) -> Kinds | None:
    """Return the message kinds that a subscription handles, or None if its stored record does not list them."""
    return Kinds.decode(str(subscription["kinds"]).encode()) if "kinds" in subscription else None


def compare_handlers(plan: Plan, declarations: Iterable[Declaration], deployed: Deployed) -> None:
    """Add the handlers that are new or removed, and the changes of schedules, parameters and kinds."""
    declared = {HandlerId.of(handler): handler for handler in (one.describe() for one in declarations)}
    removed = sorted(deployed.keys() - declared.keys())
    if all(one.kind == "broadcast" for one in declared):
        # This release has no workers, and such releases store no list of handlers. The stored list may therefore be
        # several releases old. So mention the removed handlers in a note, and do not report them as findings.
        if removed:
            plan.skip(
                _PREVIOUS, f"this release needs no worker, but the last workers ran {', '.join(map(str, removed))}"
            )
        return
    if not deployed:
        after_rename = "after a rename, pass Service(formerly=OLD_NAME), or plan with --renamed-from OLD_NAME"
        plan.skip(_PREVIOUS, f"none has this name in this namespace; {after_rename}")
    for handler_id, handler in declared.items():
        subject = str(handler_id)
        if handler_id not in deployed:
            schedule = f", with the schedule {_schedule(handler)}" if handler_id.kind == "cron" else ""
            plan.add(Finding("handler_added", subject, f"its handler is new{schedule}"))
        elif handler_id.kind == "cron":
            _compare_schedules(plan, subject, handler, deployed[handler_id])
        elif handler_id.kind == "task":
            _compare_parameters(plan, subject, handler, deployed[handler_id])
        elif (kinds := kinds_of(handler)) is not None:
            _compare_kinds(plan, subject, kinds, [kinds_of(one) for one in deployed[handler_id]])
    for handler_id in removed:
        effect = "its handler is removed" + _AFTER_REMOVAL.get(handler_id.kind, "")
        plan.add(Finding("handler_removed", str(handler_id), effect))


def _schedule(job: Described) -> str:
    schedule = job.get("schedule")
    return f"every {schedule} s" if isinstance(schedule, int) else f"{schedule!r} in {job.get('zone')}"


def _compare_schedules(plan: Plan, subject: str, job: Described, before: Sequence[Described]) -> None:
    if others := set(map(_schedule, before)) - {_schedule(job)}:
        plan.add(Finding("schedule_changed", subject, f"its schedule changes from {min(others)} to {_schedule(job)}"))


def _compare_parameters(plan: Plan, subject: str, task: Described, before: Sequence[Described]) -> None:
    """Note a change that breaks the previous release's calls, even if none is queued now."""
    parameters: Mapping[str, bool] = task["parameters"]
    changed: set[str] = set()
    # Skip older records, which have no "parameters" field.
    for old in (one["parameters"] for one in before if "parameters" in one):
        changed.update(name for name, is_required in parameters.items() if is_required and not old.get(name))
        if KWARGS not in parameters:
            changed.update(old.keys() - parameters.keys())
    if changed:
        plan.skip(
            f"the later jobs of {subject}",
            f"this release removes or newly requires {listed(changed)}, so it may reject the jobs that the previous "
            "one still enqueues, or that wait in an outbox",
        )


def _compare_kinds(plan: Plan, subject: str, kinds: Kinds, before: Sequence[Kinds | None]) -> None:
    def values_of(one: Kinds) -> str:
        return ", ".join(sorted(map(repr, one.values))) or "all"

    if others := {values_of(one) for one in before if one is not None} - {values_of(kinds)}:
        plan.add(Finding("kinds_changed", subject, f"its kinds change from {min(others)} to {values_of(kinds)}"))
