"""Checks what must be in place before a start: settings, permissions, tables and the services that it discovers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any

from kvserver.proto import auth_pb2
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.auth import Permission
from recipes.client.client import Client
from recipes.client.transport.permission_errors import Need, is_granted
from recipes.config.admin.preview import preview_start
from recipes.config.documents.document import Raw
from recipes.config.hot_config import HotConfig
from recipes.config.keys import HISTORY
from recipes.config.reporting.reports import describe_version
from recipes.ctl.admin.plan.findings import Finding, Plan, listed
from recipes.ctl.inventory.reading.access import User, own_user, permissions_of
from recipes.ctl.inventory.service_grants import grants_for
from recipes.discovery.discovery import Discovery
from recipes.integrations._outbox.tables import DatabaseError, MissingTableError
from recipes.service.recipe_use import RecipeUse

_ACCESS_TYPES = {
    "read": auth_pb2.Permission.READ,
    "write": auth_pb2.Permission.WRITE,
    "readwrite": auth_pb2.Permission.READWRITE,
}


async def check_config(plan: Plan, client: Client, config: HotConfig[Any]) -> Sequence[Raw] | None:
    """Add the stored versions that the model rejects, and a missing document. Return what the start would load."""
    preview = await preview_start(config)
    for refusal in preview.refusals:
        outcome = "fail" if refusal.fallback is None else f"use {describe_version(refusal.fallback)}"
        flags = ["--tree"] if refusal.is_tree else []
        kind = "config_invalid"
        action = "config publish"
        if refusal.is_staged:
            cause = f"the canary version {refusal.version} is invalid"
            remedy = "Make the model accept it, or end the rollout:"
            action = "config abort"
        elif refusal.version:
            cause = f"version {refusal.version} is invalid"
            remedy = "Make the model accept it, or pipe a document that suits both releases into:"
            # Advise --unchecked, because the stored schema belongs to the old model and would reject the new fields.
            flags.append("--unchecked")
        else:
            kind = "config_missing"
            cause = "no document is stored"
            remedy = "Pipe a document into:" if refusal.fallback else "Pass default=, or pipe a document into:"
        effect = f"the start would {outcome}, because {cause} ({refusal.reason})"
        command = kvctl_command(action, refusal.key, flags=flags, namespace=client.namespace)
        plan.add(Finding(kind, f"configuration {refusal.key}", effect, remedy, (command,)))
    return preview.raws


async def check_permissions(
    plan: Plan, client: Client, names: Collection[str], uses: Collection[RecipeUse], target: str
) -> None:
    """Add what ``grant-service`` would grant for ``target``, and the client's user lacks.

    ``names`` holds the service's name, and its old name if it was renamed.
    """
    if not await if_permitted(client.auth.enabled(), True):
        return
    user = await own_user(client)
    if user is None:
        plan.skip("the service's permissions", "the user is unknown; pass --user, or a certificate that names a user")
        return
    roles = user.roles
    if "root" in roles:
        plan.skip("the service's permissions", "this user has the role root; run the plan as the service's user")
        return
    granted = await permissions_of(client, user)
    held = _as_messages(granted)
    missing = [grant for grant in grants_for(uses, client.namespace) if not _covers(held, grant.permission)]
    if not missing:
        return
    reasons = sorted({reason for grant in missing for reason in grant.reasons})
    effect = f"it lacks permissions for: {', '.join(reasons)}"
    role = roles[0] if len(roles) == 1 else "ROLE"
    remedy = "Run this as root:" if len(roles) == 1 else "Run this as root, with a role of the user in place of ROLE:"
    command = kvctl_command("role grant-service", role, target, namespace="")
    # Treat read access to the runs of cron jobs that the service no longer declares as optional. An older role may lack
    # that access, and this must not stop a deploy.
    essential = [grant for grant in missing if not grant.reasons[0].startswith("cron-history")]
    if not essential:
        reason = "this user may not read it, so rolling back the rename of a cron job may repeat a run"
        plan.skip("the history of the cron jobs", f"{reason}. {remedy} {command}")
        return
    if all(grant.permission.key.endswith(HISTORY.encode()) for grant in essential):
        # Only read access to the settings' history is missing, as may be the case for an older role. Add a note instead
        # of a finding that would stop the deploy, because the service works without that access.
        reason = "this user may not read it, so a process that rejects the settings may miss the last good version"
        plan.skip("the history of the settings", f"{reason}. {remedy} {command}")
        return
    if not client._core.config.user and not _has_role_of_service(user, granted, names, uses, client.namespace):
        # Skip the check for a user who did not log in by name and has no role of this service. That user may be a
        # deployment pipeline with its own client certificate, whose permissions differ from those of the service.
        reason = f"user {user.name!r} has no role of this service; run the plan as the service's user, or grant one"
        plan.skip("the service's permissions", f"{reason}. {remedy} {command}")
        return
    plan.add(Finding("permission_missing", f"user {user.name!r}", effect, remedy, (command,), len(missing)))


def _has_role_of_service(
    user: User, granted: Sequence[Permission], names: Collection[str], uses: Collection[RecipeUse], namespace: bytes
) -> bool:
    """Return whether a user seems to be the service's own, and not that of a pipeline which manages the service."""

    def writes_for(needing: Iterable[RecipeUse]) -> set[Permission]:
        return {grant.permission for grant in grants_for(needing, namespace) if grant.permission.access != "read"}

    # Every role of a service may write that service's problem records.
    reporting = writes_for(RecipeUse("problems", name) for name in names)
    held = _as_messages(granted)
    if not any(_covers(held, permission) for permission in reporting):
        return False
    # A pipeline that drains instances may write the problem records too, through the `service` recipe or a wider
    # prefix. So require one more sign: either the user or one of its roles is named after the service, or the user has
    # a grant that `grant-service` makes and that such a pipeline does not need.
    managing = writes_for(RecipeUse("service", name) for name in names)
    distinctive = (reporting | writes_for(uses)) - managing
    return not distinctive.isdisjoint(granted) or not {user.name, *user.roles}.isdisjoint(names)


def _as_messages(granted: Iterable[Permission]) -> list[auth_pb2.Permission]:
    return [
        auth_pb2.Permission(permType=_ACCESS_TYPES[one.access], key=one.key, range_end=one.range_end) for one in granted
    ]


def _covers(held: Sequence[auth_pb2.Permission], needed: Permission) -> bool:
    needs = (Need("read", needed.key, needed.range_end), Need("write", needed.key, needed.range_end))
    return all(is_granted(need, held) for need in needs if need.access in needed.access)


async def check_discovered(plan: Plan, client: Client, service: str, views: Iterable[Discovery]) -> None:
    """Note a service in which a view would find no instance. That is no warning, because it may be deployed next."""
    async with Discovery(client, service) as unfiltered:
        instances, available = unfiltered.instances, unfiltered.available
    subject = f"service {service!r}"
    if not instances:
        plan.skip(subject, "this release discovers it, but it has no instance now, so check its name")
    elif not available:
        plan.skip(subject, "this release discovers it, but all of its instances are draining or down")
    else:
        for tags in dict.fromkeys(view._tags for view in views if view.service == service):
            if not any(tags.issubset(instance.tags) for instance in available):
                reason = "this release discovers it, but no instance that is up has these tags, so check them"
                plan.skip(f"{subject} with the tags {listed(tags)}", reason)


async def check_tables(
    plan: Plan, subject: str, read_tables: Callable[[], Awaitable[None]], report: Callable[[Finding], None]
) -> None:
    """Report a missing table. A pipeline may have no access to the database, which is no finding."""
    try:
        await read_tables()
    except MissingTableError as error:
        report(Finding("table_missing", subject, error.cause, f"To create it, {error.remedy}."))
    except DatabaseError as error:
        plan.skip(subject, str(error))
