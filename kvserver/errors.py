"""The server's exceptions: protocol errors with their gRPC codes and messages, and the matching HTTP statuses.

A failed request raises a :class:`KvError`. Its protocol subclasses use the exact etcd v3 messages, because clients
compare them. Operator-facing problems, such as a bad flag or a corrupt file, raise ``StartupError``. Its message names
the flag or file and says how to fix it.
"""

from __future__ import annotations

from enum import IntEnum
from typing import ClassVar

TROUBLESHOOTING = "docs/reference/messages.md"
"""The page that explains each message. Mention it next to a message, never inside one that clients compare."""

NO_VOTE_YET = "this member is to take a place among the voters, and does not vote yet"
"""Reported in ``/readyz`` and the status errors by a spare that is about to fill a voter vacancy."""


class Code(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


HTTP_STATUS: dict[int, int] = {
    Code.OK: 200,
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}
"""The HTTP status that the JSON gateway returns for each gRPC code."""


class KvError(Exception):
    """A failed request, with a gRPC code and a message for the caller.

    Subclasses define both as class attributes. The base class takes them as arguments.
    """

    code: int = Code.UNKNOWN
    message: str = "etcdserver: unknown error"

    def __init__(self, message: str | None = None, code: int | None = None) -> None:
        if message is not None:
            self.message = message
        if code is not None:
            self.code = code
        super().__init__(self.message)

    def as_result(self) -> KvError:
        """Return this error without its traceback, so that it can be stored as a value.

        Storing an error in a frame of its own traceback creates a reference cycle. That would keep the request,
        possibly megabytes, alive until the next garbage collection. Chained exceptions are dropped too, because their
        tracebacks lead to the same frames.
        """
        self.__context__ = self.__cause__ = None
        return self.with_traceback(None)


class InternalError(KvError):
    """A bug in the server has failed the request. The message reveals no internals."""

    message = "kvserver: internal error, see the server's log"


class ProtocolError(KvError):
    """Base class of the errors defined by the etcd protocol. Each subclass has a fixed code and message."""

    TABLE: ClassVar[list[type[ProtocolError]]] = []

    def __init_subclass__(cls) -> None:
        ProtocolError.TABLE.append(cls)


class EmptyKeyError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: key is not provided"


class KeyNotFoundError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: key not found"


class ValueProvidedError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: value is provided"


class LeaseProvidedError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: lease is provided"


class TooManyOperationsError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: too many operations in txn request"


class DuplicateKeyError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: duplicate key given in txn request"


class InvalidClientApiVersionError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: invalid client api version"


class InvalidSortOptionError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: invalid sort option"


class BadPeerUrlsError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: given member URLs are invalid"


class RequestTooLargeError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: request is too large"


class UserEmptyError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: user name is empty"


class RoleEmptyError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: role name is empty"


class AuthFailedError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: authentication failed, invalid user ID or password"


class PermissionNotGivenError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: permission not given"


class InvalidAuthManagementError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: invalid auth management"


class AuthOldRevisionError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: revision of auth store is old"


class CompactedError(ProtocolError):
    code = Code.OUT_OF_RANGE
    message = "etcdserver: mvcc: required revision has been compacted"


class FutureRevisionError(ProtocolError):
    code = Code.OUT_OF_RANGE
    message = "etcdserver: mvcc: required revision is a future revision"


class LeaseTtlTooLargeError(ProtocolError):
    code = Code.OUT_OF_RANGE
    message = "etcdserver: too large lease TTL"


class NoSpaceError(ProtocolError):
    code = Code.RESOURCE_EXHAUSTED
    message = "etcdserver: mvcc: database space exceeded"


class TooManyRequestsError(ProtocolError):
    code = Code.RESOURCE_EXHAUSTED
    message = "etcdserver: too many requests"


class ResponseTooLargeError(KvError):
    """A txn would return more than fits in memory. It was not executed."""

    code = Code.INVALID_ARGUMENT

    @classmethod
    def of(cls, size_bytes: int, bytes_max: int) -> ResponseTooLargeError:
        """Return the error for a response of the given size."""
        return cls(
            f"kvserver: the response would take {size_bytes >> 20} MiB, but the memory budget allows "
            f"{bytes_max >> 20} MiB; read fewer keys in one txn, or raise --memory-budget-bytes"
        )


class LeaseNotFoundError(ProtocolError):
    code = Code.NOT_FOUND
    message = "etcdserver: requested lease not found"


class MemberNotFoundError(ProtocolError):
    code = Code.NOT_FOUND
    message = "etcdserver: member not found"


class LeaseExistsError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: lease already exists"


class MemberExistsError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: member ID already exist"


class PeerUrlExistsError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: Peer URLs already exists"


class MemberNotEnoughStartedError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: re-configuration failed due to not enough started members"


class MemberNotLearnerError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: can only promote a learner member"


class LearnerNotReadyError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: can only promote a learner member which is in sync with leader"


class TooManyLearnersError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: too many learner members in cluster"


class ClusterIdMismatchError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: cluster ID mismatch"


class RootUserNotExistError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: root user does not exist"


class RootRoleNotExistError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: root user does not have root role"


class UserExistsError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: user name already exists"


class UserNotFoundError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: user name not found"


class RoleExistsError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: role name already exists"


class RoleNotFoundError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: role name not found"


class RoleNotGrantedError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: role is not granted to the user"


class PermissionNotGrantedError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: permission is not granted to the role"


class AuthNotEnabledError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: authentication is not enabled"


class DowngradeVersionFormatError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: wrong downgrade target version format"


class DowngradeTargetError(ProtocolError):
    code = Code.INVALID_ARGUMENT
    message = "etcdserver: invalid downgrade target version"


class DowngradeRefusedError(KvError):
    """kvserver has no downgrade mode to enable."""

    code = Code.FAILED_PRECONDITION
    message = (
        "kvserver: there is no downgrade to enable: while the cluster version is that of the older release, stop a "
        "member and start it with that release; once the version has been raised, restore a snapshot with the older "
        "release"
    )


class UsersTooEarlyError(KvError):
    """Users and roles are unavailable because a member may not support them yet."""

    code = Code.FAILED_PRECONDITION
    message = "kvserver: users and roles are unavailable until all members run this release and agree on its version"


class NotLeaderError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: not leader"


class NotCapableError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: not capable"


class NotSupportedForLearnerError(ProtocolError):
    # Clients of etcd 3.6 and later get FAILED_PRECONDITION; see api.calls.learner_error.
    code = Code.UNAVAILABLE
    message = "etcdserver: rpc not supported for learner"


class BadLeaderTransfereeError(ProtocolError):
    code = Code.FAILED_PRECONDITION
    message = "etcdserver: bad leader transferee"


class PermissionDeniedError(ProtocolError):
    code = Code.PERMISSION_DENIED
    message = "etcdserver: permission denied"


class InvalidAuthTokenError(ProtocolError):
    code = Code.UNAUTHENTICATED
    message = "etcdserver: invalid auth token"


class NoLeaderError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: no leader"


class LeaderChangedError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: leader changed"


class StoppedError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: server stopped"


class RequestTimeoutError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: request timed out"


class TimeoutLeaderFailError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: request timed out, possibly due to previous leader failure"


class TimeoutConnectionLostError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: request timed out, possibly due to connection lost"


class LeaderTransferTimeoutError(ProtocolError):
    code = Code.UNKNOWN
    message = "etcdserver: request timed out, leader transfer took too long"


class UnhealthyError(ProtocolError):
    code = Code.UNAVAILABLE
    message = "etcdserver: unhealthy cluster"


class CorruptError(ProtocolError):
    code = Code.DATA_LOSS
    message = "etcdserver: corrupt cluster"


class WatchCancelledError(ProtocolError):
    code = Code.CANCELLED
    message = "etcdserver: watch canceled"


class DeadlineExceededError(ProtocolError):
    code = Code.DEADLINE_EXCEEDED
    message = "context deadline exceeded"


class StateReplacedError(KvError):
    """A long read was aborted because a snapshot from another member replaced the state."""

    code = Code.UNAVAILABLE
    message = "kvserver: this member was far behind and installed a snapshot during the request; retry"


class StartupError(Exception):
    """The node cannot start or keep running. The message gives the cause and the fix."""


class MemberRemovedError(StartupError):
    """This member was removed from its cluster and should exit normally."""


class MemberFencedError(StartupError):
    """The data directory was rolled back or cloned, and must never rejoin its cluster."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}. This data directory is fenced, since its votes could lose acknowledged writes. To use the "
            "machine again, add it as a new member with an empty --data-dir; 'member remove' the former one unless "
            "another machine runs it"
        )


class ConfigError(StartupError):
    """A flag, environment variable or configuration file is invalid. The message names it and its value."""


class DataDirError(StartupError):
    """The data directory is locked, foreign, corrupt or in an unsupported format. The message names the file."""
