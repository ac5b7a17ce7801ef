"""``role grant-service``: grants a role what a Python ``Service`` declares."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvserver.errors import RoleNotFoundError
from kvserver.proto.conventions import prefix_end
from recipes._runtime.arguments import plain_name
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.client.types import Json
from recipes.ctl.core.application import connected, show
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.service_grants import Grant, grants_for, is_unbounded
from recipes.ctl.sidecar.inspected_service import inspected_service
from recipes.errors import ClientError
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse

_NAME_FLAGS = {
    "publish": ("publish", "topic"),
    "enqueue": ("enqueue", "task"),
    "call": ("discovery", "service"),
    "limit": ("limit", "limit"),
}
"""By flag: the kind of use that it adds, and what its values name."""


def run(invocation: Invocation) -> None:
    """Import a service, grant its permissions and print them."""
    role, target = invocation.words if len(invocation.words) == 2 else ("", "")
    module, _, attribute = target.partition(":")
    if not (role and module and attribute) or module.startswith("."):
        raise bad_args("role grant-service takes a role and a Service: kvctl role grant-service shop shop.orders:svc")
    if invocation.printer().name not in ("simple", "table", "json"):
        raise invocation.printer().unsupported()
    flagged = _flagged_uses(invocation)
    is_dry_run = invocation.flags.on("dry-run")
    with inspected_service(invocation, module, attribute) as service:
        uses = [*recipe_uses(service), *flagged]
        grants = grants_for(uses, service._runtime.client.namespace)
        if not is_dry_run:
            connected(invocation, lambda client: _grant(client, role, grants))
    show(invocation, [_record(grant) for grant in grants], ("access", "keys", "needed_by"))
    for use in filter(is_unbounded, uses):
        invocation.eprint(f"warning: lock {use.name} is not granted: start its name with fixed text, or add --write")
    if invocation.printer().name != "json":
        invocation.line("Dry run: nothing was granted" if is_dry_run else f"Role {role} updated")


def _flagged_uses(invocation: Invocation) -> list[RecipeUse]:
    uses = []
    for flag, (kind, what) in _NAME_FLAGS.items():
        try:
            uses += [RecipeUse(kind, plain_name(what, name)) for name in invocation.flags.texts(flag)]
        except ValueError as error:
            raise bad_args(f"--{flag}: {error}") from None
    for flag in ("read", "write"):
        if "" in invocation.flags.texts(flag):
            raise bad_args(f"--{flag}: the prefix is empty; role grant-permission can grant all keys")
        uses += [RecipeUse(flag, prefix) for prefix in invocation.flags.texts(flag)]
    return uses


async def _grant(client: Client, role: str, grants: Sequence[Grant]) -> None:
    """Create the role if needed, and add what it lacks. Each change makes all users of etcd log in again."""
    try:
        held = {(one.key, one.range_end): one.access for one in await client.auth.permissions(role)}
    except ClientError as error:
        if error.message != RoleNotFoundError.message:
            raise
        await client.auth.add_role(role)
        held = {}
    for needed, _ in grants:
        access = held.get((needed.key, needed.range_end))
        if access not in (needed.access, "readwrite"):
            # A new grant replaces the role's existing access to the same range. If the role already has the other kind
            # of access, grant both kinds.
            wanted = needed if access is None else replace(needed, access="readwrite")
            await client.auth.grant_permission(role, wanted.access, wanted.key, range_end=wanted.range_end or None)


def _record(grant: Grant) -> dict[str, Json]:
    permission = grant.permission
    is_prefix = permission.range_end == prefix_end(permission.key)
    return {
        "access": permission.access,
        "keys": to_text(permission.key) + ("*" if is_prefix else ""),
        "key": to_text(permission.key),
        "prefix": is_prefix,
        "needed_by": ", ".join(grant.reasons),
    }
