"""``-w simple``: plain text for people and scripts. Keys and values are printed verbatim, or in ``\\x`` notation.

Lists of members, users and roles escape unprintable characters. Listed keys are escaped only on a terminal.
"""

from __future__ import annotations

from collections.abc import Sequence

from google.protobuf.message import Message

from kvserver.proto import auth_pb2, kv_pb2, rpc_pb2
from kvserver.proto.conventions import prefix_end
from kvserver.system.textfile import readable
from recipes.ctl.core.gotext import format_duration
from recipes.ctl.core.printers.base import FileHash, FileStatus, Hashes, Health, MemberResponse, Printer, Statuses
from recipes.ctl.core.printers.rows import file_status_row, hash_rows, member_rows, status_rows


class SimplePrinter(Printer):
    """The default format."""

    name = "simple"
    value_only = False

    def _pair(self, pair: kv_pb2.KeyValue) -> None:
        if not self.value_only:
            self.write(self._shown(pair.key))
        self.write(self._shown(pair.value))

    def _shown(self, value: bytes) -> str | bytes:
        return "".join(f"\\x{byte:02x}" for byte in value) if self.hex_output else value

    def _listed(self, keys: bytes) -> bytes:
        return readable(keys).encode() if self._stdout.isatty() else keys

    def confirm(self, text: str, response: Message) -> None:
        self.write(text)

    def summary(self, text: str, response: Message) -> None:
        self.write(text)

    def get(self, response: rpc_pb2.RangeResponse) -> None:
        for pair in response.kvs:
            self._pair(pair)

    def put(self, response: rpc_pb2.PutResponse) -> None:
        self.write("OK")
        if response.HasField("prev_kv"):
            self._pair(response.prev_kv)

    def delete(self, response: rpc_pb2.DeleteRangeResponse) -> None:
        self.write(str(response.deleted))
        for pair in response.prev_kvs:
            self._pair(pair)

    def txn(self, response: rpc_pb2.TxnResponse) -> None:
        self.write("SUCCESS" if response.succeeded else "FAILURE")
        for answer in response.responses:
            self.write("")
            kind = answer.WhichOneof("response")
            if kind == "response_delete_range":
                self.delete(answer.response_delete_range)
            elif kind == "response_put":
                self.put(answer.response_put)
            elif kind == "response_range":
                self.get(answer.response_range)
            else:
                self.write(f"unexpected response {answer}")

    def watch(self, response: rpc_pb2.WatchResponse) -> None:
        for event in response.events:
            self.write(kv_pb2.Event.EventType.Name(event.type))
            if event.HasField("prev_kv"):
                self._pair(event.prev_kv)
            self._pair(event.kv)

    def lease_grant(self, response: rpc_pb2.LeaseGrantResponse) -> None:
        self.write(f"lease {response.ID:016x} granted with TTL({response.TTL}s)")

    def lease_keep_alive(self, response: rpc_pb2.LeaseKeepAliveResponse) -> None:
        self.write(f"lease {response.ID:016x} keepalived with TTL({response.TTL})")

    def lease_time_to_live(self, response: rpc_pb2.LeaseTimeToLiveResponse, keys: bool) -> None:
        if response.grantedTTL == 0 and response.TTL == -1:
            self.write(f"lease {response.ID:016x} already expired")
            return
        text = f"lease {response.ID:016x} granted with TTL({response.grantedTTL}s), remaining({response.TTL}s)"
        shown = b", attached keys([" + b" ".join(response.keys) + b"])" if keys else b""
        self.write(text.encode() + self._listed(shown))

    def leases(self, response: rpc_pb2.LeaseLeasesResponse) -> None:
        self.write(f"found {len(response.leases)} leases")
        for lease in response.leases:
            self.write(f"{lease.ID:016x}")

    def alarm(self, response: rpc_pb2.AlarmResponse) -> None:
        for member in response.alarms:
            parts = []
            if member.memberID:
                parts.append(f"memberID:{member.memberID} ")
            if member.alarm:
                parts.append(f"alarm:{rpc_pb2.AlarmType.Name(member.alarm)} ")
            self.write("".join(parts))

    def member_list(self, response: rpc_pb2.MemberListResponse) -> None:
        for row in member_rows(response):
            self.write(readable(", ".join(row)))

    def member_add(self, response: rpc_pb2.MemberAddResponse) -> None:
        learner = " as learner" if response.member.isLearner else ""
        self.write(f"Member {response.member.ID:16x} added{learner} to cluster {response.header.cluster_id:16x}")

    def member_change(self, text: str, response: MemberResponse) -> None:
        self.write(f"{text} cluster {response.header.cluster_id:16x}")

    def endpoint_health(self, healths: Sequence[Health]) -> None:
        for health in healths:
            if health.healthy:
                took = format_duration(health.took_nanoseconds)
                self.write(f"{health.endpoint} is healthy: successfully committed proposal: took = {took}")

    def endpoint_status(self, statuses: Statuses) -> None:
        for row in status_rows(statuses):
            self.write(readable(", ".join(row)))

    def endpoint_hash_kv(self, hashes: Hashes) -> None:
        for row in hash_rows(hashes):
            self.write(", ".join(row))

    def file_status(self, status: FileStatus) -> None:
        self.write(", ".join(file_status_row(status)))

    def file_hash(self, hashed: FileHash) -> None:
        self.write(", ".join(map(str, hashed)))

    def user_get(self, user: str, response: rpc_pb2.AuthUserGetResponse) -> None:
        self.write(f"User: {readable(user)}")
        self.write("Roles:" + "".join(f" {readable(role)}" for role in response.roles))

    def user_list(self, response: rpc_pb2.AuthUserListResponse) -> None:
        for user in response.users:
            self.write(readable(user))

    def role_get(self, role: str, response: rpc_pb2.AuthRoleGetResponse) -> None:
        self.write(f"Role {readable(role)}")
        for title, kinds in (
            ("KV Read:", (auth_pb2.Permission.READ, auth_pb2.Permission.READWRITE)),
            ("KV Write:", (auth_pb2.Permission.WRITE, auth_pb2.Permission.READWRITE)),
        ):
            self.write(title)
            for permission in response.perm:
                if permission.permType in kinds:
                    self._permission(permission)

    def _permission(self, permission: auth_pb2.Permission) -> None:
        key, end = permission.key, permission.range_end
        if not end:
            self.write(b"\t" + self._listed(key))
            return
        shown = b"[" + key + b", " + (end + b")" if end != b"\0" else b"<open ended>")
        if prefix_end(key) == end and key:
            shown += b" (prefix " + key + b")"
        self.write(b"\t" + self._listed(shown))

    def role_list(self, response: rpc_pb2.AuthRoleListResponse) -> None:
        for role in response.roles:
            self.write(readable(role))

    def role_revoke_permission(
        self, role: str, key: bytes, range_end: bytes, response: rpc_pb2.AuthRoleRevokePermissionResponse
    ) -> None:
        ending = f" is revoked from role {readable(role)}".encode()
        if not range_end:
            self.write(b"Permission of key " + self._listed(key) + ending)
        else:
            last = range_end + b")" if range_end != b"\0" else b"<open ended>"
            self.write(b"Permission of range [" + self._listed(key + b", " + last) + ending)
