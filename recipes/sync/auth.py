"""The blocking proxies of :mod:`recipes.client.auth`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes.client import auth as source
from recipes.sync.bridge import BlockingProxy, run

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes.client.auth import Access, Permission


class Auth(BlockingProxy):
    """Manages who may do what; made by ``client.auth``.

    Before switching it on there must be a user ``root`` with the role ``root``. ::

        kv.auth.add_user("root", "secret")
        kv.auth.grant_role("root", "root")
        kv.auth.add_role("app")
        kv.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        kv.auth.enable()
    """

    _inner: source.Auth

    def enable(self, *, timeout: float | timedelta | None = None) -> None:
        """Let nobody in without a name from now on."""
        run(self._inner.enable(timeout=timeout))

    def disable(self, *, timeout: float | timedelta | None = None) -> None:
        """Let everybody in again."""
        run(self._inner.disable(timeout=timeout))

    def enabled(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether users have to authenticate."""
        return run(self._inner.enabled(timeout=timeout))

    def add_user(self, name: str, password: str | None = None, *, timeout: float | timedelta | None = None) -> None:
        """Add a user.

        Args:
            name: The name.
            password: The password; None for a user who authenticates with a certificate alone.
            timeout: Deadline in seconds.
        """
        run(self._inner.add_user(name, password, timeout=timeout))

    def delete_user(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a user."""
        run(self._inner.delete_user(name, timeout=timeout))

    def change_password(self, name: str, password: str, *, timeout: float | timedelta | None = None) -> None:
        """Give a user another password."""
        run(self._inner.change_password(name, password, timeout=timeout))

    def users(self, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the names of all users."""
        return run(self._inner.users(timeout=timeout))

    def roles_of(self, user: str, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the roles of a user."""
        return run(self._inner.roles_of(user, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: float | timedelta | None = None) -> None:
        """Give a user a role."""
        run(self._inner.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: float | timedelta | None = None) -> None:
        """Take a role from a user."""
        run(self._inner.revoke_role(user, role, timeout=timeout))

    def add_role(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Add a role."""
        run(self._inner.add_role(name, timeout=timeout))

    def delete_role(self, name: str, *, timeout: float | timedelta | None = None) -> None:
        """Delete a role, and take it from everybody who has it."""
        run(self._inner.delete_role(name, timeout=timeout))

    def roles(self, *, timeout: float | timedelta | None = None) -> tuple[str, ...]:
        """Return the names of all roles."""
        return run(self._inner.roles(timeout=timeout))

    def permissions(self, role: str, *, timeout: float | timedelta | None = None) -> tuple[Permission, ...]:
        """Return what a role may do."""
        return run(self._inner.permissions(role, timeout=timeout))

    def grant_permission(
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
        """Let a role read or write keys.

        Args:
            role: The role.
            access: ``read``, ``write`` or ``readwrite``.
            key: The key, prefix or start of the range.
            prefix: All keys that begin with ``key``.
            range_end: The first key that no longer belongs to the range.
            from_key: All keys from ``key`` on.
            timeout: Deadline in seconds.
        """
        run(
            self._inner.grant_permission(
                role, access, key, prefix=prefix, range_end=range_end, from_key=from_key, timeout=timeout
            )
        )

    def revoke_permission(
        self,
        role: str,
        key: str | bytes,
        *,
        prefix: bool = False,
        range_end: str | bytes | None = None,
        from_key: bool = False,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Take back what was granted on exactly these keys; the arguments are those of :meth:`grant_permission`."""
        run(
            self._inner.revoke_permission(
                role, key, prefix=prefix, range_end=range_end, from_key=from_key, timeout=timeout
            )
        )
