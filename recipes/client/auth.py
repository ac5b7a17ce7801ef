"""Users, roles and permissions. They apply to the whole store, so keys here ignore the client's namespace."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, TypeAlias

from kvserver.proto import auth_pb2, rpc_pb2
from recipes.client.key_ranges import resolve
from recipes.client.transport.rpc import Rpc

Access: TypeAlias = Literal["read", "write", "readwrite"]

_TYPES: dict[Access, auth_pb2.Permission.Type.ValueType] = {
    "read": auth_pb2.Permission.READ,
    "write": auth_pb2.Permission.WRITE,
    "readwrite": auth_pb2.Permission.READWRITE,
}
_ACCESS = {number: access for access, number in _TYPES.items()}


@dataclass(frozen=True, slots=True)
class Permission:
    """A role's access to a range of keys.

    Attributes:
        access: ``read``, ``write`` or ``readwrite``.
        key: The key, or the start of the range.
        range_end: The exclusive end of the range; empty for a single key.
    """

    access: Access
    key: bytes
    range_end: bytes = b""


class Auth:
    """Authentication and role-based access control, available as ``client.auth``.

    A ``root`` user with the ``root`` role must exist before authentication is enabled. ::

        await kv.auth.add_user("root", "secret")
        await kv.auth.grant_role("root", "root")
        await kv.auth.add_role("app")
        await kv.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        await kv.auth.enable()
    """

    def __init__(self, rpc: Rpc) -> None:
        self._rpc = rpc.auth

    async def enable(self, *, timeout: float | timedelta | None = None) -> None:
        """Enable authentication. Anonymous requests are rejected from then on."""
        await self._rpc.auth_enable(rpc_pb2.AuthEnableRequest(), timeout=timeout)

    async def disable(self, *, timeout: float | timedelta | None = None) -> None:
        """Disable authentication."""
        await self._rpc.auth_disable(rpc_pb2.AuthDisableRequest(), timeout=timeout)

    async def enabled(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether authentication is enabled."""
        return (await self._rpc.auth_status(rpc_pb2.AuthStatusRequest(), timeout=timeout)).enabled

    async def add_user(
        self, name: str, password: str | None = None, *, timeout: float | timedelta | None = None
    ) -> None:
        """Add a user.

        Args:
            name: The name.
            password: The password, or None for a user who authenticates only by client certificate.
            timeout: Deadline in seconds.
        """
        options = auth_pb2.UserAddOptions(no_password=password is None)
        request = rpc_pb2.AuthUserAddRequest(name=name, password=password or "", options=options)
        await self._rpc.user_add(request, timeout=timeout)

    async def delete_user(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a user."""
        await self._rpc.user_delete(rpc_pb2.AuthUserDeleteRequest(name=name), timeout=timeout)

    async def change_password(self, name: str, password: str, *, timeout: float | timedelta | None = None) -> None:
        """Change a user's password."""
        request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        await self._rpc.user_change_password(request, timeout=timeout)

    async def users(self, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the names of all users."""
        return tuple((await self._rpc.user_list(rpc_pb2.AuthUserListRequest(), timeout=timeout)).users)

    async def roles_of(self, user: str, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the roles of a user."""
        return tuple((await self._rpc.user_get(rpc_pb2.AuthUserGetRequest(name=user), timeout=timeout)).roles)

    async def grant_role(self, user: str, role: str, *, timeout: float | timedelta | None = None) -> None:
        """Grant a role to a user."""
        await self._rpc.user_grant_role(rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role), timeout=timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: float | timedelta | None = None) -> None:
        """Revoke a role from a user."""
        await self._rpc.user_revoke_role(rpc_pb2.AuthUserRevokeRoleRequest(name=user, role=role), timeout=timeout)

    async def add_role(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Add a role."""
        await self._rpc.role_add(rpc_pb2.AuthRoleAddRequest(name=name), timeout=timeout)

    async def delete_role(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a role and revoke it from all users."""
        await self._rpc.role_delete(rpc_pb2.AuthRoleDeleteRequest(role=name), timeout=timeout)

    async def roles(self, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the names of all roles."""
        return tuple((await self._rpc.role_list(rpc_pb2.AuthRoleListRequest(), timeout=timeout)).roles)

    async def permissions(self, role: str, *, timeout: float | timedelta | None = None) -> tuple[Permission, ...]:
        """Return a role's permissions."""
        response = await self._rpc.role_get(rpc_pb2.AuthRoleGetRequest(role=role), timeout=timeout)
        return tuple(Permission(_ACCESS[raw.permType], raw.key, raw.range_end) for raw in response.perm)

    async def grant_permission(
        self,
        role: str,
        access: Access,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Grant a role access to a key or range.

        Args:
            role: The role.
            access: ``read``, ``write`` or ``readwrite``.
            key: The key, prefix or start of the range.
            prefix: Match all keys that start with ``key``.
            range_end: The exclusive end of the range.
            from_key: Match all keys greater than or equal to ``key``.
            timeout: Deadline in seconds.
        """
        if access not in _TYPES:
            raise ValueError(f'access={access!r}: expected "read", "write" or "readwrite"')
        start, end = resolve(b"", key, prefix=prefix, range_end=range_end, from_key=from_key)
        permission = auth_pb2.Permission(permType=_TYPES[access], key=start, range_end=end)
        await self._rpc.role_grant_permission(
            rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission), timeout=timeout
        )

    async def revoke_permission(
        self,
        role: str,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Revoke the permission granted on exactly this key or range. Arguments are as for :meth:`grant_permission`."""
        start, end = resolve(b"", key, prefix=prefix, range_end=range_end, from_key=from_key)
        request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=end)
        await self._rpc.role_revoke_permission(request, timeout=timeout)
