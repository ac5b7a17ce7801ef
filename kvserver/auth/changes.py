"""User and role changes: their log encoding, how they are applied, and their response types.

A change is a one-byte type number followed by the serialized request. The numbers are persisted and replicated: never
reuse or renumber them. Requests carry the bcrypt hash in ``hashedPassword`` and leave ``password`` empty.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from kvserver.auth.store import AuthStore
from kvserver.proto import rpc_pb2 as pb


class Change(NamedTuple):
    """A type of auth change."""

    number: int
    request: Any
    """The request class."""
    response: Any
    """The response class, which contains only a header."""
    make: Callable[[AuthStore, Any], None]


def _grant_permission(store: AuthStore, request: pb.AuthRoleGrantPermissionRequest) -> None:
    store.grant_permission(request.name, request.perm if request.HasField("perm") else None)


CHANGES = {
    "AuthEnable": Change(1, pb.AuthEnableRequest, pb.AuthEnableResponse, lambda store, request: store.enable()),
    "AuthDisable": Change(2, pb.AuthDisableRequest, pb.AuthDisableResponse, lambda store, request: store.disable()),
    "UserAdd": Change(
        3,
        pb.AuthUserAddRequest,
        pb.AuthUserAddResponse,
        lambda store, request: store.add_user(
            request.name, request.hashedPassword, no_password=request.options.no_password
        ),
    ),
    "UserDelete": Change(
        4, pb.AuthUserDeleteRequest, pb.AuthUserDeleteResponse, lambda store, request: store.delete_user(request.name)
    ),
    "UserChangePassword": Change(
        5,
        pb.AuthUserChangePasswordRequest,
        pb.AuthUserChangePasswordResponse,
        lambda store, request: store.change_password(request.name, request.hashedPassword),
    ),
    "UserGrantRole": Change(
        6,
        pb.AuthUserGrantRoleRequest,
        pb.AuthUserGrantRoleResponse,
        lambda store, request: store.grant_role(request.user, request.role),
    ),
    "UserRevokeRole": Change(
        7,
        pb.AuthUserRevokeRoleRequest,
        pb.AuthUserRevokeRoleResponse,
        lambda store, request: store.revoke_role(request.name, request.role),
    ),
    "RoleAdd": Change(
        8, pb.AuthRoleAddRequest, pb.AuthRoleAddResponse, lambda store, request: store.add_role(request.name)
    ),
    "RoleDelete": Change(
        9, pb.AuthRoleDeleteRequest, pb.AuthRoleDeleteResponse, lambda store, request: store.delete_role(request.role)
    ),
    "RoleGrantPermission": Change(
        10, pb.AuthRoleGrantPermissionRequest, pb.AuthRoleGrantPermissionResponse, _grant_permission
    ),
    "RoleRevokePermission": Change(
        11,
        pb.AuthRoleRevokePermissionRequest,
        pb.AuthRoleRevokePermissionResponse,
        lambda store, request: store.revoke_permission(request.role, request.key, request.range_end),
    ),
}
"""Change types by RPC name."""

BY_NUMBER = {change.number: change for change in CHANGES.values()}
