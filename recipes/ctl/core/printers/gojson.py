"""``-w json``: formats responses as Go's ``encoding/json`` serializes etcd's structs.

Fields appear in declaration order, and empty ones are omitted. Integers (even 64-bit) are numbers, bytes are base64,
and a oneof is nested under its Go field name. Leases and watches follow the Go client's own structs instead.
"""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Iterator, Sequence

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvserver.proto import rpc_pb2
from kvserver.proto.fields import is_repeated
from recipes.ctl.core.gotext import format_duration, json_string
from recipes.ctl.core.printers.base import FileHash, FileStatus, Hashes, Health, MemberResponse, Printer, Statuses
from recipes.ctl.core.printers.rows import format_bool


def message_json(message: Message) -> str:
    """Return a message as JSON."""
    return "{" + ",".join(_members(message)) + "}"


def _members(message: Message) -> Iterator[str]:
    oneofs: set[str] = set()
    for field in message.DESCRIPTOR.fields:
        oneof = field.containing_oneof
        if oneof is not None:
            chosen = message.WhichOneof(oneof.name)
            if oneof.name not in oneofs and chosen is not None:
                inner = message_json(getattr(message, chosen))
                yield f'"{oneof.name.capitalize()}":{{"{chosen}":{inner}}}'
            oneofs.add(oneof.name)
            continue
        value = getattr(message, field.name)
        if is_repeated(field):
            if value:
                yield f'"{field.name}":[' + ",".join(_value(item) for item in value) + "]"
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            if message.HasField(field.name):
                yield f'"{field.name}":{message_json(value)}'
        elif value:
            yield f'"{field.name}":{_value(value)}'


def _value(value: object) -> str:
    if isinstance(value, Message):
        return message_json(value)
    if isinstance(value, bytes):
        return base64(value)
    if isinstance(value, str):
        return json_string(value)
    return format_bool(value) if isinstance(value, bool) else str(value)


def base64(value: bytes) -> str:
    """Return bytes as a JSON string in base64."""
    return f'"{b2a_base64(value, newline=False).decode()}"'


class JsonPrinter(Printer):
    """The JSON format."""

    name = "json"

    def message(self, response: Message) -> None:
        self.write(message_json(response))

    def _write_with_header(self, header: rpc_pb2.ResponseHeader, *members: str) -> None:
        self.write("{" + ",".join([*_members(header), *members]) + "}")

    def watch(self, response: rpc_pb2.WatchResponse) -> None:
        events = f"[{','.join(map(message_json, response.events))}]" if response.events else "null"
        self.write(
            f'{{"Header":{message_json(response.header)},"Events":{events},'
            f'"CompactRevision":{response.compact_revision},"Canceled":{format_bool(response.canceled)},'
            f'"Created":{format_bool(response.created)},"CancelReason":{json_string(response.cancel_reason)}}}'
        )

    def lease_grant(self, response: rpc_pb2.LeaseGrantResponse) -> None:
        self._write_with_header(
            response.header,
            f'"ID":{response.ID}',
            f'"TTL":{response.TTL}',
            f'"Error":{json_string(response.error)}',
        )

    def lease_keep_alive(self, response: rpc_pb2.LeaseKeepAliveResponse) -> None:
        self._write_with_header(response.header, f'"ID":{response.ID}', f'"TTL":{response.TTL}')

    def lease_time_to_live(self, response: rpc_pb2.LeaseTimeToLiveResponse, keys: bool) -> None:
        shown = "[" + ",".join(map(base64, response.keys)) + "]" if response.keys else "null"
        self._write_with_header(
            response.header,
            f'"id":{response.ID}',
            f'"ttl":{response.TTL}',
            f'"granted-ttl":{response.grantedTTL}',
            f'"keys":{shown}',
        )

    def leases(self, response: rpc_pb2.LeaseLeasesResponse) -> None:
        shown = ",".join(f'{{"id":{lease.ID}}}' for lease in response.leases)
        self._write_with_header(response.header, f'"leases":[{shown}]')

    def member_list(self, response: rpc_pb2.MemberListResponse) -> None:
        self._members(response)

    def member_add(self, response: rpc_pb2.MemberAddResponse) -> None:
        self._members(response, f'"member":{_hex_member(response.member)},')

    def member_change(self, text: str, response: MemberResponse) -> None:
        self._members(response)

    def _members(self, response: MemberResponse, member: str = "") -> None:
        """Print a response that lists members, with hexadecimal IDs if ``--hex`` is set."""
        if not self.hex_output:
            self.message(response)
            return
        header = response.header
        ids = [f'"cluster_id":"{header.cluster_id:x}"', f'"member_id":"{header.member_id:x}"']
        numbers = [f'"{name}":{value}' for name in ("revision", "raft_term") if (value := getattr(header, name))]
        members = ",".join(map(_hex_member, response.members))
        self.write(f'{{"header":{{{",".join(ids + numbers)}}},{member}"members":[{members}]}}')

    def endpoint_health(self, healths: Sequence[Health]) -> None:
        shown = []
        for health in healths:
            text = f'{{"endpoint":{json_string(health.endpoint)},"health":{format_bool(health.healthy)}'
            text += f',"took":"{format_duration(health.took_nanoseconds)}"'
            if health.error:
                text += f',"error":{json_string(health.error)}'
            shown.append(text + "}")
        self.write(f"[{','.join(shown)}]")

    def endpoint_status(self, statuses: Statuses) -> None:
        self._endpoints("Status", statuses)

    def endpoint_hash_kv(self, hashes: Hashes) -> None:
        self._endpoints("HashKV", hashes)

    def file_status(self, status: FileStatus) -> None:
        self.write(
            f'{{"hash":{status.hash},"revision":{status.revision},"totalKey":{status.total_keys},'
            f'"totalSize":{status.total_bytes},"version":{json_string(status.version)}}}'
        )

    def file_hash(self, hashed: FileHash) -> None:
        self.write(
            f'{{"hash":{hashed.hash},"hashRevision":{hashed.hash_revision},'
            f'"compactRevision":{hashed.compact_revision}}}'
        )

    def _endpoints(self, name: str, answers: Sequence[tuple[str, Message]]) -> None:
        shown = (
            f'{{"Endpoint":{json_string(endpoint)},"{name}":{message_json(answer)}}}' for endpoint, answer in answers
        )
        self.write(f"[{','.join(shown)}]" if answers else "null")


def _hex_member(member: rpc_pb2.Member) -> str:
    return f'{{"ID":"{member.ID:x}"' + "".join(f",{part}" for part in _members(member) if part[:5] != '"ID":') + "}"
