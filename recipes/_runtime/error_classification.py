"""Classifies server errors: whether the request was applied, and how to retry. Shared by the client and ``kvctl``.

Classification is by message, not status code. A message may arrive as a call status, a stream status or a watch cancel
reason. Its code differs between etcd releases, and ``etcd grpc-proxy`` drops it.

``kvctl`` loads this module at startup, so it must not import the client.
"""

from __future__ import annotations

from kvserver.errors import Code

AUTH_DISABLED_TEXT = "etcdserver: authentication is not enabled"
LOGIN_FAILED_TEXT = "etcdserver: authentication failed, invalid user ID or password"
LEARNER_TEXT = "etcdserver: rpc not supported for learner"

NO_LEADER_TEXT = "etcdserver: no leader"
_FAILOVER_TEXTS = (NO_LEADER_TEXT, LEARNER_TEXT, "not a primary lessor")

_OVERLOAD_TEXTS = (
    "etcdserver: too many requests",
    # The server resets the stream if this process is too slow to read a large response.
    "RST_STREAM with error code: INTERNAL_ERROR",
)

_STALE_TEXTS = (
    # The token has expired, or the password was changed.
    "etcdserver: invalid auth token",
    # Authentication was enabled while the program was running.
    "etcdserver: user name is empty",
    # A signed token is outdated after any change of users or roles.
    "etcdserver: revision of auth store is old",
    # These are the same three errors in the wording that etcd 3.5.1 uses for some calls, such as Snapshot.
    "auth: invalid auth token",
    "auth: user name is empty",
    "auth: revision in header is old",
)
STALE_TOKEN_TEXTS = frozenset(_STALE_TEXTS)

_CERT_USER_TEXTS = ("etcdserver: user name not found", "etcdserver: permission denied")
"""Errors for a request with no token, which is authenticated by the name in the client certificate."""

_DEFINITE_CODES = frozenset(
    {
        Code.INVALID_ARGUMENT,
        Code.NOT_FOUND,
        Code.ALREADY_EXISTS,
        Code.PERMISSION_DENIED,
        Code.FAILED_PRECONDITION,
        Code.OUT_OF_RANGE,
        Code.UNIMPLEMENTED,
        Code.UNAUTHENTICATED,
    }
)

_LONG_PASSWORD_TEXT = "bcrypt: password length exceeds 72 bytes"
"""This error has the code UNKNOWN, but nothing was applied: the server hashes a password before any change."""

_NO_ROOM_FOR_REQUEST_TEXTS = (
    "etcdserver: too many requests",
    # The one write that exceeds the quota is applied despite this error; see `recipes.errors.may_have_written`.
    "etcdserver: mvcc: database space exceeded",
    "grpc: received message larger than max",
    "grpc: received message after decompression larger than max",
)
"""Any other RESOURCE_EXHAUSTED may refer to the response to a write that was applied."""


def needs_new_token(message: str, *, had_token: bool = True) -> bool:
    """Return whether the request was not applied and a new auth token may help.

    >>> needs_new_token("rpc error: code = InvalidArgument desc = etcdserver: user name is empty")
    True
    """
    return message.endswith(_STALE_TEXTS) or (not had_token and message.endswith(_CERT_USER_TEXTS))


def needs_sign_in(message: str) -> bool:
    """Return whether the cluster wants a user name and a password that the client does not have."""
    return message in STALE_TOKEN_TEXTS or message == LOGIN_FAILED_TEXT


def needs_failover(message: str) -> bool:
    """Return whether the request was not applied and another member may accept it."""
    return message.endswith(_FAILOVER_TEXTS)


def is_overload(message: str) -> bool:
    """Return whether the server rejected a call, or dropped its response, because it is short of capacity."""
    return message.endswith(_OVERLOAD_TEXTS)


def is_definite_failure(code: int, message: str) -> bool:
    """Return whether the status guarantees that the request was not applied."""
    if code == Code.RESOURCE_EXHAUSTED:
        return message.startswith(_NO_ROOM_FOR_REQUEST_TEXTS)
    if message == _LONG_PASSWORD_TEXT:
        return True
    return code in _DEFINITE_CODES or needs_failover(message) or needs_new_token(message)
