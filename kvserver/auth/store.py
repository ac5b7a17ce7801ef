"""The replicated auth state (users, roles and the auth revision) and the permission checks.

While authentication is *disabled*, all requests are allowed and users and roles can be set up. Every change to a user
or role, and disabling, increments the auth revision. A request carries the auth revision at which its user was
authenticated. If it is applied at a later revision, it is rejected and the client retries.

The user ``root`` must exist and have the role ``root`` for authentication to be *enabled*, and cannot be removed while
it is. The role ``root`` has all permissions and can be granted without being created.

:meth:`AuthStore.dump` and :meth:`AuthStore.load` convert users and roles to and from etcd's storage messages.

Error codes, error messages and the order of the checks match etcd's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from kvserver import errors
from kvserver.auth.tokens import Tokens
from kvserver.proto.auth_pb2 import Permission, UserAddOptions
from kvserver.proto.auth_pb2 import Role as RoleMessage
from kvserver.proto.auth_pb2 import User as UserMessage
from kvserver.proto.conventions import EVERY_KEY, exclusive_end

ROOT = "root"
"""The name of the superuser and of the role that has all permissions."""

READ, WRITE, READWRITE = Permission.READ, Permission.WRITE, Permission.READWRITE


class Identity(NamedTuple):
    """The caller: a user name and the auth revision at which the user was authenticated."""

    user: str
    revision: int


@dataclass(frozen=True, slots=True)
class User:
    """A user. ``password`` is a bcrypt hash, or empty if the user can only authenticate by certificate."""

    password: str = ""
    no_password: bool = False
    roles: tuple[str, ...] = ()
    """Sorted."""


Role = dict[tuple[bytes, bytes], Permission.Type.ValueType]
"""A role's permissions: maps (key, range_end) to READ, WRITE or READWRITE. Sorted by key, then in grant order."""


class AuthState(NamedTuple):
    """All users and roles as plain data, without tokens."""

    enabled: bool
    revision: int
    users: list[UserMessage]
    """``password`` is a bcrypt hash."""
    roles: list[RoleMessage]


class UserPermissions(NamedTuple):
    """A user's effective permissions."""

    is_root: bool
    reads: KeyRanges
    writes: KeyRanges


class AuthStore:
    """The users and roles of a cluster.

    Attributes:
        enabled: Whether permissions are enforced.
        revision: The auth revision. Starts at 1 and increments on each change.
        revocations: Counts the changes that may have taken access away. A permission check that has passed stays valid
            while this count is unchanged. It is local to this member, and not part of the replicated state.
        tokens: The active login tokens.
    """

    def __init__(self, token_ttl_seconds: float) -> None:
        self.enabled = False
        self.revision = 1
        self.revocations = 0
        self.tokens = Tokens(token_ttl_seconds)
        self._users: dict[str, User] = {}
        self._roles: dict[str, Role] = {}
        self._permission_cache: dict[str, UserPermissions] = {}
        """Lazily filled cache of effective permissions at the current revision."""

    # -- checks ---------------------------------------------------------------------------------------------------

    def check_range(self, who: Identity | None, key: bytes, range_end: bytes, *, write: bool = False) -> None:
        """Check that the caller may read or write a range, given in the protocol's convention.

        Hot path: runs once per key or range of an authenticated request.

        Raises:
            UserEmptyError: The caller is not authenticated.
            AuthOldRevisionError: Users or roles changed after the caller was authenticated.
            PermissionDeniedError: The user lacks the permission.
        """
        if not self.enabled:
            return
        if who is None:
            raise errors.UserEmptyError
        user, revision = who
        if revision < self.revision:
            raise errors.AuthOldRevisionError
        rights = self._permission_cache.get(user) or self._cache_permissions(user)
        if rights.is_root or (rights.writes if write else rights.reads).covers(key, range_end):
            return
        raise errors.PermissionDeniedError

    def may_read(self, user: str, key: bytes) -> bool:
        """Return whether cached permissions allow a user authenticated at this revision to read a key.

        False is inconclusive: fall back to :meth:`check_range`. Hot path: runs once per authenticated read.
        """
        rights = self._permission_cache.get(user)
        return rights is not None and (rights.is_root or rights.reads.holds(key))

    def may_write(self, who: Identity, key: bytes) -> bool:
        """Return whether cached permissions allow the caller to write a key.

        False is inconclusive, as in :meth:`may_read`. Hot path: runs once per authenticated write.
        """
        rights = self._permission_cache.get(who.user)
        return rights is not None and who.revision == self.revision and (rights.is_root or rights.writes.holds(key))

    def check_root(self, who: Identity | None) -> None:
        """Check that the caller has the root role.

        Raises:
            UserEmptyError: The caller is not authenticated.
            UserNotFoundError: The caller's certificate names a user that does not exist.
            PermissionDeniedError: The user does not have the role.
        """
        if not self.enabled:
            return
        if who is None:
            raise errors.UserEmptyError
        if who.user not in self._users:
            raise errors.UserNotFoundError
        if not self.is_root(who):
            raise errors.PermissionDeniedError

    def is_root(self, who: Identity | None) -> bool:
        """Return whether the caller has all permissions."""
        return not self.enabled or (who is not None and ROOT in self._users.get(who.user, _UNKNOWN_USER).roles)

    def has_role(self, who: Identity | None, role: str) -> bool:
        """Return whether the caller has a role."""
        return who is not None and role in self._users.get(who.user, _UNKNOWN_USER).roles

    def _cache_permissions(self, name: str) -> UserPermissions:
        user = self._users.get(name)
        if user is None:
            raise errors.PermissionDeniedError
        granted = [item for role in user.roles for item in self._roles.get(role, {}).items()]
        rights = self._permission_cache[name] = UserPermissions(
            ROOT in user.roles,
            KeyRanges(span for span, kind in granted if kind in (READ, READWRITE)),
            KeyRanges(span for span, kind in granted if kind in (WRITE, READWRITE)),
        )
        return rights

    def _changed(self) -> None:
        """Record a change that may take access away."""
        self.revision += 1
        self.revocations += 1
        self._permission_cache.clear()

    def _access_added(self, users: Iterable[str] = ()) -> None:
        """Record a change that gives these users more access, and takes none away from any user."""
        self.revision += 1
        for name in users:
            self._permission_cache.pop(name, None)

    # -- enabling -------------------------------------------------------------------------------------------------

    def enable(self) -> None:
        """Enable authentication.

        Raises:
            RootUserNotExistError: The root user does not exist.
            RootRoleNotExistError: The root user does not have the root role.
        """
        if self.enabled:
            return
        root = self._users.get(ROOT)
        if root is None:
            raise errors.RootUserNotExistError
        if ROOT not in root.roles:
            raise errors.RootRoleNotExistError
        self.enabled = True
        self.revocations += 1

    def disable(self) -> None:
        """Disable authentication and invalidate all tokens."""
        if self.enabled:
            self.enabled = False
            self.tokens.clear()
            self._changed()

    # -- users ----------------------------------------------------------------------------------------------------

    def user(self, name: str) -> User:
        """Return a user.

        Raises:
            UserNotFoundError: The user does not exist.
        """
        try:
            return self._users[name]
        except KeyError:
            raise errors.UserNotFoundError from None

    def find_user(self, name: str) -> User | None:
        """Return a user, or None if there is no such user."""
        return self._users.get(name)

    def users(self) -> list[str]:
        """Return all user names, sorted."""
        return sorted(self._users, key=str.encode)

    def add_user(self, name: str, password: str, *, no_password: bool = False) -> None:
        """Add a user without roles.

        Raises:
            UserEmptyError, UserExistsError: The name is empty or already in use.
        """
        if not name:
            raise errors.UserEmptyError
        if name in self._users:
            raise errors.UserExistsError
        self._users[name] = User("" if no_password else password, no_password)
        self._access_added()

    def delete_user(self, name: str) -> None:
        """Delete a user and invalidate the user's tokens.

        Raises:
            InvalidAuthManagementError: The user is root and authentication is enabled.
            UserNotFoundError: The user does not exist.
        """
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthManagementError
        self.user(name)
        del self._users[name]
        self.tokens.log_out(name)
        self._changed()

    def change_password(self, name: str, password: str) -> None:
        """Change a user's password and invalidate the user's tokens. A passwordless user stays passwordless.

        Raises:
            UserNotFoundError: The user does not exist.
        """
        user = self.user(name)
        self._users[name] = replace(user, password="" if user.no_password else password)
        self.tokens.log_out(name)
        self._changed()

    def grant_role(self, name: str, role: str) -> None:
        """Grant a role to a user. Idempotent.

        Raises:
            UserNotFoundError, RoleNotFoundError: The user or the role does not exist.
        """
        user = self.user(name)
        if role != ROOT:
            self.role(role)
        if role not in user.roles:
            self._users[name] = replace(user, roles=tuple(sorted((*user.roles, role), key=str.encode)))
            self._access_added([name])

    def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role from a user.

        Raises:
            InvalidAuthManagementError: The user and the role are both root, and authentication is enabled.
            UserNotFoundError: The user does not exist.
            RoleNotGrantedError: The user does not have the role.
        """
        if self.enabled and name == role == ROOT:
            raise errors.InvalidAuthManagementError
        user = self.user(name)
        if role not in user.roles:
            raise errors.RoleNotGrantedError
        self._users[name] = _without(user, role)
        self._changed()

    # -- roles ----------------------------------------------------------------------------------------------------

    def role(self, name: str) -> Role:
        """Return a role's permissions. The caller must not modify them.

        Raises:
            RoleNotFoundError: The role does not exist.
        """
        try:
            return self._roles[name]
        except KeyError:
            raise errors.RoleNotFoundError from None

    def permissions(self, name: str) -> list[Permission]:
        """Return a role's permissions, sorted by key. The root role has one permission that covers all keys.

        Raises:
            RoleNotFoundError: The role does not exist.
        """
        role = self.role(name)
        if name == ROOT:
            return [Permission(permType=READWRITE, range_end=EVERY_KEY)]
        return _permissions(role)

    def roles(self) -> list[str]:
        """Return the names of all explicitly created roles, sorted."""
        return sorted(self._roles, key=str.encode)

    def add_role(self, name: str) -> None:
        """Create a role without permissions.

        Raises:
            RoleEmptyError, RoleExistsError: The name is empty or already in use.
        """
        if not name:
            raise errors.RoleEmptyError
        if name in self._roles:
            raise errors.RoleExistsError
        self._roles[name] = {}
        self._access_added()

    def delete_role(self, name: str) -> None:
        """Delete a role and revoke it from all users.

        Raises:
            InvalidAuthManagementError: The role is root and authentication is enabled.
            RoleNotFoundError: The role does not exist.
        """
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthManagementError
        self.role(name)
        del self._roles[name]
        self._users = {user_name: _without(user, name) for user_name, user in self._users.items()}
        self._changed()

    def grant_permission(self, name: str, permission: Permission | None) -> None:
        """Grant a permission to a role, replacing any existing permission for the same range.

        Raises:
            PermissionNotGivenError: ``permission`` is None.
            InvalidAuthManagementError: The key is empty, or the range is empty or inverted.
            RoleNotFoundError: The role does not exist.
        """
        if permission is None:
            raise errors.PermissionNotGivenError
        key, end = permission.key, permission.range_end
        if not key or (end and end != EVERY_KEY and end <= key):
            raise errors.InvalidAuthManagementError
        role = self.role(name)
        replaced = role.get((key, end))
        self._roles[name] = _in_order({**role, (key, end): permission.permType})
        if replaced is None or permission.permType in (replaced, READWRITE):
            self._access_added([user for user in self._permission_cache if name in self._users[user].roles])
        else:
            self._changed()

    def revoke_permission(self, name: str, key: bytes, range_end: bytes) -> None:
        """Revoke a role's permission for exactly this range.

        Raises:
            RoleNotFoundError: The role does not exist.
            PermissionNotGrantedError: The role has no permission for this range.
        """
        role = self.role(name)
        if (key, range_end) not in role:
            raise errors.PermissionNotGrantedError
        self._roles[name] = {span: kind for span, kind in role.items() if span != (key, range_end)}
        self._changed()

    # -- serialization --------------------------------------------------------------------------------------------

    @property
    def is_pristine(self) -> bool:
        """Whether the store is still in its initial state."""
        return self.revision == 1

    def dump(self) -> AuthState:
        """Return all users and roles, sorted by name."""
        users = [
            UserMessage(
                name=name.encode(),
                password=user.password.encode(),
                roles=user.roles,
                options=UserAddOptions(no_password=user.no_password),
            )
            for name, user in ((name, self._users[name]) for name in self.users())
        ]
        roles = [
            RoleMessage(name=name.encode(), keyPermission=_permissions(self._roles[name])) for name in self.roles()
        ]
        return AuthState(self.enabled, self.revision, users, roles)

    def load(self, state: AuthState) -> None:
        """Replace all users and roles, keeping the tokens."""
        users = {
            user.name.decode(): User(
                user.password.decode(), user.options.no_password, tuple(sorted(user.roles, key=str.encode))
            )
            for user in state.users
        }
        roles = {role.name.decode(): _role_of(role) for role in state.roles}
        self._users, self._roles = users, roles
        self.revision, self.enabled = state.revision, state.enabled
        self.revocations += 1
        self._permission_cache.clear()

    def snapshot(self) -> dict[str, object]:
        """Return users, roles and tokens as JSON-serializable values."""
        state = self.dump()
        return {
            "enabled": state.enabled,
            "revision": state.revision,
            "users": [user.SerializeToString(deterministic=True).hex() for user in state.users],
            "roles": [role.SerializeToString(deterministic=True).hex() for role in state.roles],
            "tokens": self.tokens.snapshot(),
        }

    def restore(self, fields: Mapping[str, Any] | None, now: float) -> None:
        """Replace the whole state from a snapshot.

        Args:
            fields: The result of :meth:`snapshot`, or None for the state of a new cluster.
            now: The current time in seconds. The tokens' idle timers restart from it.

        Raises:
            DecodeError, KeyError, TypeError, ValueError: The snapshot is malformed. The state is left unchanged.
        """
        if fields is None:
            self.tokens.clear()
            self.load(AuthState(False, 1, [], []))
            return
        state = AuthState(
            bool(fields["enabled"]),
            int(fields["revision"]),
            [UserMessage.FromString(bytes.fromhex(user)) for user in fields["users"]],
            [RoleMessage.FromString(bytes.fromhex(role)) for role in fields["roles"]],
        )
        tokens = [(bytes.fromhex(digest), str(user)) for digest, user in fields["tokens"]]
        self.load(state)
        self.tokens.restore(tokens, now)


_UNKNOWN_USER = User()


def _without(user: User, role: str) -> User:
    return replace(user, roles=tuple(name for name in user.roles if name != role)) if role in user.roles else user


def _role_of(message: RoleMessage) -> Role:
    """Convert a stored role. etcd can store several permissions for one range, and then grants all of them."""
    role: Role = {}
    for permission in message.keyPermission:
        span = (permission.key, permission.range_end)
        kinds = {permission.permType, role.get(span)}
        allows_both = READWRITE in kinds or kinds == {READ, WRITE}
        role[span] = READWRITE if allows_both else permission.permType
    return _in_order(role)


def _in_order(role: Role) -> Role:
    return dict(sorted(role.items(), key=lambda item: item[0][0]))


def _permissions(role: Role) -> list[Permission]:
    return [Permission(permType=kind, key=key, range_end=end) for (key, end), kind in role.items()]


class KeyRanges:
    r"""A union of key ranges, merged so that a coverage check is one binary search.

    Ranges follow the protocol's convention: an empty end means the single key, and ``b"\\0"`` means all keys from the
    start key on. Adjacent ranges are merged.

    Hot path: :meth:`covers` runs once per key or range of an authenticated request (0.3 us).

    Args:
        ranges: (key, range_end) pairs, in any order.
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """Range ends, parallel to ``_starts``. None means unbounded."""
        spans = ((key, exclusive_end(key, range_end)) for key, range_end in ranges)
        for start, end in sorted(spans, key=lambda span: span[0]):
            if self._starts:
                last = self._ends[-1]
                if last is None:
                    break
                if start <= last:
                    self._ends[-1] = None if end is None else max(last, end)
                    continue
            self._starts.append(start)
            self._ends.append(end)

    def holds(self, key: bytes) -> bool:
        """Return whether the union contains a key. Hot path: runs once per authenticated read."""
        place = bisect_right(self._starts, key)
        if not place:
            return False
        end = self._ends[place - 1]
        return end is None or key < end

    def covers(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether the union contains the whole range, given in the protocol's convention.

        An inverted range is empty. As in etcd, it counts as covered if the span from its end to its start is covered.
        """
        place = bisect_right(self._starts, key)
        if not place:
            return False
        limit = self._ends[place - 1]
        if range_end == EVERY_KEY:
            return limit is None
        if limit is not None and not (key < limit and range_end <= limit):
            return False
        return not range_end or key < range_end or self._starts[place - 1] < range_end
