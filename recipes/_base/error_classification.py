"""What a server's refusal says about the request, and what helps: one table for the client and for ``kvctl``.

The text decides, not the code. A text comes as the status of a call, as the end of a stream, or as the reason of a
cancelled watch; its code differs between releases of etcd, and ``etcd grpc-proxy`` loses it.

``kvctl`` loads this at its start: it imports nothing of the client.
"""

from __future__ import annotations

from kvserver.errors import Code

AUTH_DISABLED_TEXT = "etcdserver: authentication is not enabled"
LEARNER_TEXT = "etcdserver: rpc not supported for learner"

_ELSEWHERE_TEXTS = ("etcdserver: no leader", LEARNER_TEXT, "not a primary lessor")

_STALE_TEXTS = (
    "etcdserver: invalid auth token",  # it expired, or the password was changed
    "etcdserver: user name is empty",  # users were enabled while the program ran
    "etcdserver: revision of auth store is old",  # a signed token, after any change of users or roles
    # The same three where etcd 3.5.1 does not translate them, as for a snapshot.
    "auth: invalid auth token",
    "auth: user name is empty",
    "auth: revision in header is old",
)
STALE_TOKEN_TEXTS = frozenset(_STALE_TEXTS)

_STRANGER_TEXTS = ("etcdserver: user name not found", "etcdserver: permission denied")
"""Without a token, the name in the client's certificate counts; these are what it may come to."""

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

_NO_ROOM_FOR_REQUEST_TEXTS = (
    "etcdserver: too many requests",
    "etcdserver: mvcc: database space exceeded",  # but see recipes.errors.may_have_written
    "grpc: received message larger than max",
    "grpc: received message after decompression larger than max",
    "grpc: too much unfinished request data",
)
"""Any other RESOURCE_EXHAUSTED may be about the answer to a write that was done."""


def wants_login(message: str, *, had_token: bool = True) -> bool:
    """Return whether the server did nothing, and a fresh token may help.

    >>> wants_login("rpc error: code = InvalidArgument desc = etcdserver: user name is empty")
    True
    """
    return message.endswith(_STALE_TEXTS) or (not had_token and message.endswith(_STRANGER_TEXTS))


def wants_other_member(message: str) -> bool:
    """Return whether the member did nothing, and another one may."""
    return message.endswith(_ELSEWHERE_TEXTS)


def is_refusal(code: int, message: str) -> bool:
    """Return whether a status says that the server did not do what was asked."""
    if code == Code.RESOURCE_EXHAUSTED:
        return message.startswith(_NO_ROOM_FOR_REQUEST_TEXTS)
    return code in _DEFINITE_CODES or wants_other_member(message) or wants_login(message)
