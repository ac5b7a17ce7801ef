"""``-w fields``: one ``"Name" : value`` line per field, with strings as Go literals."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvserver.proto import auth_pb2, kv_pb2, rpc_pb2
from recipes.ctl.core.gotext import format_duration, quote
from recipes.ctl.core.printers.base import FileHash, FileStatus, Hashes, Health, Printer, Statuses
from recipes.ctl.core.printers.rows import format_bool


class FieldsPrinter(Printer):
    """The fields format."""

    name = "fields"

    def _field(self, name: str, value: object) -> None:
        if isinstance(value, bool):
            value = format_bool(value)
        elif isinstance(value, bytes):
            value = quote(value)
        self.write(f'"{name}" : {value}')

    def _id(self, name: str, number: int) -> None:
        """Print a cluster or member ID."""
        self._field(name, f"{number:x}" if self.hex_output else number)

    def _lease(self, name: str, number: int) -> None:
        self._field(name, f"{number:016x}" if self.hex_output else number)

    def _header(self, header: rpc_pb2.ResponseHeader) -> None:
        self._id("ClusterID", header.cluster_id)
        self._id("MemberID", header.member_id)
        # Only responses about keys have a revision.
        if header.revision:
            self._field("Revision", header.revision)
        self._field("RaftTerm", header.raft_term)

    def _pair(self, prefix: str, pair: kv_pb2.KeyValue) -> None:
        self._field(f"{prefix}Key", pair.key)
        self._field(f"{prefix}CreateRevision", pair.create_revision)
        self._field(f"{prefix}ModRevision", pair.mod_revision)
        self._field(f"{prefix}Version", pair.version)
        self._field(f"{prefix}Value", pair.value)
        self._lease(f"{prefix}Lease", pair.lease)

    def confirm(self, text: str, response: Any) -> None:
        self._header(response.header)

    def get(self, response: rpc_pb2.RangeResponse) -> None:
        self._header(response.header)
        for pair in response.kvs:
            self._pair("", pair)
        self._field("More", response.more)
        self._field("Count", response.count)

    def put(self, response: rpc_pb2.PutResponse) -> None:
        self._header(response.header)
        if response.HasField("prev_kv"):
            self._pair("Prev", response.prev_kv)

    def delete(self, response: rpc_pb2.DeleteRangeResponse) -> None:
        self._header(response.header)
        self._field("Deleted", response.deleted)
        for pair in response.prev_kvs:
            self._pair("Prev", pair)

    def txn(self, response: rpc_pb2.TxnResponse) -> None:
        self._header(response.header)
        self._field("Succeeded", response.succeeded)
        for answer in response.responses:
            kind = answer.WhichOneof("response")
            if kind == "response_delete_range":
                self.delete(answer.response_delete_range)
            elif kind == "response_put":
                self.put(answer.response_put)
            elif kind == "response_range":
                self.get(answer.response_range)
            else:
                self._field("Unknown", quote(str(answer)))

    def watch(self, response: rpc_pb2.WatchResponse) -> None:
        self._header(response.header)
        for event in response.events:
            self._field("Type", kv_pb2.Event.EventType.Name(event.type))
            if event.HasField("prev_kv"):
                self._pair("Prev", event.prev_kv)
            self._pair("", event.kv)

    def lease_grant(self, response: rpc_pb2.LeaseGrantResponse) -> None:
        self._header(response.header)
        self._lease("ID", response.ID)
        self._field("TTL", response.TTL)

    def lease_keep_alive(self, response: rpc_pb2.LeaseKeepAliveResponse) -> None:
        self._header(response.header)
        self._lease("ID", response.ID)
        self._field("TTL", response.TTL)

    def lease_time_to_live(self, response: rpc_pb2.LeaseTimeToLiveResponse, keys: bool) -> None:
        self._header(response.header)
        self._lease("ID", response.ID)
        self._field("TTL", response.TTL)
        self._field("GrantedTTL", response.grantedTTL)
        for key in response.keys:
            self._field("Key", key)

    def leases(self, response: rpc_pb2.LeaseLeasesResponse) -> None:
        self._header(response.header)
        for lease in response.leases:
            self._lease("ID", lease.ID)

    def alarm(self, response: rpc_pb2.AlarmResponse) -> None:
        self._header(response.header)
        for member in response.alarms:
            self._id("MemberID", member.memberID)
            self._field("AlarmType", rpc_pb2.AlarmType.Name(member.alarm))
            self.write("")

    def member_list(self, response: rpc_pb2.MemberListResponse) -> None:
        self._header(response.header)
        for member in response.members:
            self._id("ID", member.ID)
            self._field("Name", quote(member.name))
            for url in member.peerURLs:
                self._field("PeerURL", quote(url))
            for url in member.clientURLs:
                self._field("ClientURL", quote(url))
            self._field("IsLearner", member.isLearner)
            self.write("")

    def endpoint_health(self, healths: Sequence[Health]) -> None:
        for health in healths:
            self._field("Endpoint", quote(health.endpoint))
            self._field("Health", health.healthy)
            self._field("Took", format_duration(health.took_nanoseconds))
            self._field("Error", health.error)
            self.write("")

    def endpoint_status(self, statuses: Statuses) -> None:
        for endpoint, status in statuses:
            self._header(status.header)
            self._field("Version", quote(status.version))
            self._field("StorageVersion", quote(status.storageVersion))
            self._field("DBSize", status.dbSize)
            self._field("DBSizeInUse", status.dbSizeInUse)
            self._field("DBSizeQuota", status.dbSizeQuota)
            self._field("Leader", status.leader)
            self._field("IsLearner", status.isLearner)
            self._field("RaftIndex", status.raftIndex)
            self._field("RaftAppliedIndex", status.raftAppliedIndex)
            self._field("Errors", f"[{' '.join(status.errors)}]")
            self._field("Endpoint", quote(endpoint))
            self._field("DowngradeTargetVersion", quote(status.downgradeInfo.targetVersion))
            self._field("DowngradeEnabled", status.downgradeInfo.enabled)
            self.write("")

    def endpoint_hash_kv(self, hashes: Hashes) -> None:
        for endpoint, answer in hashes:
            self._header(answer.header)
            self._field("Endpoint", quote(endpoint))
            self._field("Hash", answer.hash)
            self._field("HashRevision", answer.hash_revision)
            self.write("")

    def file_status(self, status: FileStatus) -> None:
        for name, value in zip(("Hash", "Revision", "Keys", "Size", "Version"), status, strict=True):
            self._field(name, value)

    def file_hash(self, hashed: FileHash) -> None:
        for name, value in zip(("Hash", "Hash revision", "Compact revision"), hashed, strict=True):
            self._field(name, value)

    def role_get(self, role: str, response: rpc_pb2.AuthRoleGetResponse) -> None:
        self._header(response.header)
        for permission in response.perm:
            self.write(f'"PermType" :  {auth_pb2.Permission.Type.Name(permission.permType)}')
            self._field("Key", permission.key)
            self._field("RangeEnd", permission.range_end)

    def role_list(self, response: rpc_pb2.AuthRoleListResponse) -> None:
        self._header(response.header)
        self.write('"Roles" :' + "".join(f" {quote(role)}" for role in response.roles))

    def role_revoke_permission(
        self, role: str, key: bytes, range_end: bytes, response: rpc_pb2.AuthRoleRevokePermissionResponse
    ) -> None:
        self._header(response.header)
