"""The printer interface. As in etcdctl, a format raises an error for output that it does not support."""

from __future__ import annotations

from collections.abc import Sequence
from typing import BinaryIO, NamedTuple

from google.protobuf.message import Message

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_BAD_FEATURE, CommandError
from recipes.ctl.core.gotext import raw


class Health(NamedTuple):
    """The result of one endpoint's health check."""

    endpoint: str
    took_nanoseconds: int
    error: str

    @property
    def healthy(self) -> bool:
        """Whether the check succeeded."""
        return not self.error


class FileStatus(NamedTuple):
    """The status of a snapshot file."""

    hash: int
    revision: int
    total_keys: int
    total_bytes: int
    version: str


class FileHash(NamedTuple):
    """The hash of a snapshot file's history."""

    hash: int
    hash_revision: int
    compact_revision: int


Statuses = Sequence[tuple[str, rpc_pb2.StatusResponse]]
Hashes = Sequence[tuple[str, rpc_pb2.HashKVResponse]]
MemberResponse = (
    rpc_pb2.MemberAddResponse
    | rpc_pb2.MemberRemoveResponse
    | rpc_pb2.MemberUpdateResponse
    | rpc_pb2.MemberPromoteResponse
    | rpc_pb2.MemberListResponse
)


class Printer:
    """Base class for output formats. Methods default to :meth:`message`, which raises an error.

    Args:
        stdout: The output stream.
        hex_output: Whether ``--hex`` is set.
    """

    name = ""

    def __init__(self, stdout: BinaryIO, hex_output: bool) -> None:
        self._stdout = stdout
        self.hex_output = hex_output

    def write(self, text: str | bytes) -> None:
        """Print a line."""
        self._stdout.write(raw(text) if isinstance(text, str) else text)
        self._stdout.write(b"\n")

    def message(self, response: Message) -> None:
        """Print a response that has no specific rendering in this format.

        Raises:
            CommandError: The format has no generic rendering.
        """
        raise self.unsupported()

    def unsupported(self) -> CommandError:
        """Return the error for output that this format does not support."""
        return CommandError(EXIT_BAD_FEATURE, f"{self.name} not supported as output format")

    def confirm(self, text: str, response: Message) -> None:
        """Print the response to a change, which has only a header. The simple format prints ``text`` instead."""
        self.message(response)

    def summary(self, text: str, response: Message) -> None:
        """Like :meth:`confirm`, for a response that the fields format does not support."""
        self.message(response)

    # The methods below print the results of key commands.

    def get(self, response: rpc_pb2.RangeResponse) -> None:
        """Print a range."""
        self.message(response)

    def put(self, response: rpc_pb2.PutResponse) -> None:
        """Print a put response."""
        self.message(response)

    def delete(self, response: rpc_pb2.DeleteRangeResponse) -> None:
        """Print a delete response."""
        self.message(response)

    def txn(self, response: rpc_pb2.TxnResponse) -> None:
        """Print a txn response."""
        self.message(response)

    def watch(self, response: rpc_pb2.WatchResponse) -> None:
        """Print a watch response."""
        self.message(response)

    # The methods below print the results of lease commands.

    def lease_grant(self, response: rpc_pb2.LeaseGrantResponse) -> None:
        """Print a new lease."""
        self.message(response)

    def lease_keep_alive(self, response: rpc_pb2.LeaseKeepAliveResponse) -> None:
        """Print a renewal."""
        self.message(response)

    def lease_time_to_live(self, response: rpc_pb2.LeaseTimeToLiveResponse, keys: bool) -> None:
        """Print a lease, with its keys if requested."""
        self.message(response)

    def leases(self, response: rpc_pb2.LeaseLeasesResponse) -> None:
        """Print all leases."""
        self.message(response)

    # The methods below print the results of cluster and maintenance commands.

    def alarm(self, response: rpc_pb2.AlarmResponse) -> None:
        """Print alarms."""
        self.message(response)

    def member_list(self, response: rpc_pb2.MemberListResponse) -> None:
        """Print the members."""
        self.message(response)

    def member_add(self, response: rpc_pb2.MemberAddResponse) -> None:
        """Print that a member was added."""
        self.message(response)

    def member_change(self, text: str, response: MemberResponse) -> None:
        """Print the members that remain after a change. The simple format prints ``text`` and the cluster's ID."""
        self.message(response)

    def endpoint_health(self, healths: Sequence[Health]) -> None:
        """Print the health of endpoints. Has no generic rendering."""
        raise self.unsupported()

    def endpoint_status(self, statuses: Statuses) -> None:
        """Print the status of endpoints. Has no generic rendering."""
        raise self.unsupported()

    def endpoint_hash_kv(self, hashes: Hashes) -> None:
        """Print the hashes of endpoints. Has no generic rendering."""
        raise self.unsupported()

    def file_status(self, status: FileStatus) -> None:
        """Print the status of a snapshot file. Has no generic rendering."""
        raise self.unsupported()

    def file_hash(self, hashed: FileHash) -> None:
        """Print the hash of a snapshot file. Has no generic rendering."""
        raise self.unsupported()

    # The methods below print the results of authentication commands.

    def user_get(self, user: str, response: rpc_pb2.AuthUserGetResponse) -> None:
        """Print a user's roles."""
        self.message(response)

    def user_list(self, response: rpc_pb2.AuthUserListResponse) -> None:
        """Print the users."""
        self.message(response)

    def role_get(self, role: str, response: rpc_pb2.AuthRoleGetResponse) -> None:
        """Print a role's permissions."""
        self.message(response)

    def role_list(self, response: rpc_pb2.AuthRoleListResponse) -> None:
        """Print the roles."""
        self.message(response)

    def role_revoke_permission(
        self, role: str, key: bytes, range_end: bytes, response: rpc_pb2.AuthRoleRevokePermissionResponse
    ) -> None:
        """Print that a permission was revoked from a role."""
        self.message(response)
