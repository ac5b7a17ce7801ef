"""``role grant-recipe``: grants the permissions that a named recipe needs."""

from __future__ import annotations

from kvserver.proto import auth_pb2, rpc_pb2
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.etcdctl.auth import call


def grant_recipe(invocation: Invocation) -> None:
    """Grant a role the permissions for a recipe."""
    if len(invocation.words) != 3:
        raise bad_args("role grant-recipe command requires role name, recipe and name as its argument")
    from recipes.ctl.inventory.permissions import permissions

    role, recipe, name = invocation.words
    try:
        needed = permissions(recipe, name, namespace=invocation.flags.text("namespace"))
    except ValueError as error:
        raise bad_args(str(error)) from None
    for one in needed:
        kind = auth_pb2.Permission.Type.Value(one.access.upper())
        permission = auth_pb2.Permission(permType=kind, key=one.key, range_end=one.range_end)
        request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        response = call(invocation, "RoleGrantPermission", request, rpc_pb2.AuthRoleGrantPermissionResponse)
    invocation.printer().role_grant_permission(role, response)
    if recipe == "config" and name.endswith("/"):
        invocation.eprint(
            f"warning: access to {name} is read-only, so programs cannot store their schema or report rejections; "
            "grant config for each document's key to allow that"
        )
