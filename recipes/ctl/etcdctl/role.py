"""``role add``, ``delete``, ``get``, ``list``, ``grant-permission``, ``revoke-permission`` and ``grant-recipe``."""

from __future__ import annotations

from kvserver.proto import auth_pb2, rpc_pb2
from kvserver.system.textfile import readable
from recipes.ctl.core.exit_codes import EXIT_BAD_ARGS, as_command_error, bad_args
from recipes.ctl.core.flags import FlagSet
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.ranges import resolve


def add(invocation: Invocation) -> None:
    """Create a role."""
    name = _name(invocation, "add")
    response = invocation.call("Auth/RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name), rpc_pb2.AuthRoleAddResponse)
    invocation.printer().confirm(f"Role {readable(name)} created", response)


def delete(invocation: Invocation) -> None:
    """Remove a role."""
    name = _name(invocation, "delete")
    request = rpc_pb2.AuthRoleDeleteRequest(role=name)
    response = invocation.call("Auth/RoleDelete", request, rpc_pb2.AuthRoleDeleteResponse)
    invocation.printer().confirm(f"Role {readable(name)} deleted", response)


def get(invocation: Invocation) -> None:
    """Show a role's permissions."""
    name = _name(invocation, "get")
    response = invocation.call("Auth/RoleGet", rpc_pb2.AuthRoleGetRequest(role=name), rpc_pb2.AuthRoleGetResponse)
    invocation.printer().role_get(name, response)


def list_roles(invocation: Invocation) -> None:
    """Print the roles."""
    invocation.expect_words(0, "role list command requires no arguments")
    response = invocation.call("Auth/RoleList", rpc_pb2.AuthRoleListRequest(), rpc_pb2.AuthRoleListResponse)
    invocation.printer().role_list(response)


def grant_permission(invocation: Invocation) -> None:
    """Grant a role read or write access to keys."""
    if len(invocation.words) < 3:
        raise bad_args("role grant command requires role name, permission type, and key [endkey] as its argument")
    role, kind = invocation.words[:2]
    names = auth_pb2.Permission.Type.keys()
    if kind.upper() not in names:
        raise bad_args(f"invalid permission type: {kind}")
    key, end = permission_range(invocation.args[2:], invocation.flags)
    permission = auth_pb2.Permission(permType=auth_pb2.Permission.Type.Value(kind.upper()), key=key, range_end=end)
    request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
    response = invocation.call("Auth/RoleGrantPermission", request, rpc_pb2.AuthRoleGrantPermissionResponse)
    invocation.printer().confirm(f"Role {readable(role)} updated", response)


def revoke_permission(invocation: Invocation) -> None:
    """Revoke a permission from a role."""
    if len(invocation.words) < 2:
        raise bad_args("role revoke-permission command requires role name and key [endkey] as its argument")
    role = invocation.words[0]
    key, end = permission_range(invocation.args[1:], invocation.flags)
    request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
    response = invocation.call("Auth/RoleRevokePermission", request, rpc_pb2.AuthRoleRevokePermissionResponse)
    invocation.printer().role_revoke_permission(role, key, end, response)


def permission_range(args: list[bytes], flags: FlagSet) -> tuple[bytes, bytes]:
    """Return the key range of a permission.

    Raises:
        CommandError: The arguments and flags conflict.
    """
    prefix, from_key = flags.on("prefix"), flags.on("from-key")
    if len(args) == 1:
        if prefix and from_key:
            raise bad_args("--from-key and --prefix flags are mutually exclusive")
        return resolve(args[0], None, prefix=prefix, from_key=from_key)
    if prefix:
        raise bad_args("unexpected endkey argument with --prefix flag")
    if from_key:
        raise bad_args("unexpected endkey argument with --from-key flag")
    return args[0], args[1]


def _name(invocation: Invocation, verb: str) -> str:
    return invocation.expect_words(1, f"role {verb} command requires role name as its argument")[0]


def grant_recipe(invocation: Invocation) -> None:
    """Grant a role the permissions for a recipe."""
    invocation.expect_words(3, "role grant-recipe command requires role name, recipe and name as its argument")
    from recipes.ctl.inventory.permissions import permissions

    role, recipe, name = invocation.words
    with as_command_error(EXIT_BAD_ARGS, ValueError):
        needed = permissions(recipe, name, namespace=invocation.flags.text("namespace"))
    for one in needed:
        kind = auth_pb2.Permission.Type.Value(one.access.upper())
        permission = auth_pb2.Permission(permType=kind, key=one.key, range_end=one.range_end)
        request = rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        response = invocation.call("Auth/RoleGrantPermission", request, rpc_pb2.AuthRoleGrantPermissionResponse)
    invocation.printer().confirm(f"Role {readable(role)} updated", response)
    if recipe == "config" and name.endswith("/"):
        invocation.eprint(
            f"warning: access to {name} is read-only, so programs cannot store their schema or report rejections; "
            "grant config for each document's key to allow that"
        )
