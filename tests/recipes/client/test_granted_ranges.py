"""Whether permissions cover a request's keys, compared with a check of each key."""

from __future__ import annotations

from itertools import combinations_with_replacement

import pytest

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as pb
from recipes.client.transport.permission_errors import Need, is_granted, missing_permission

RANGES = [
    (b"a", b""),
    (b"b", b""),
    (b"a", b"b"),
    (b"a", b"c"),
    (b"a\0", b"c"),
    (b"b", b"d"),
    (b"c", b"\0"),
    (b"a", b"\0"),
]
KEYS = [b"a", b"a\0", b"ab", b"b", b"b\0", b"c", b"d", b"z"]


def keys_in(key: bytes, end: bytes) -> set[bytes]:
    return {each for each in KEYS if key <= each and (end == b"\0" or each < end)} if end else {key}


def test_need_is_granted_if_the_permissions_together_cover_each_of_its_keys() -> None:
    for ranges in combinations_with_replacement(RANGES, 3):
        granted = [auth_pb2.Permission(key=key, range_end=end) for key, end in ranges]
        covered = set().union(*(keys_in(*each) for each in ranges))
        for need in RANGES:
            assert is_granted(Need("read", *need), granted) is (keys_in(*need) <= covered), (need, ranges)


@pytest.mark.parametrize(("kind", "accesses"), [("READ", "read"), ("WRITE", "write"), ("READWRITE", "read write")])
def test_permission_grants_only_its_own_kind_of_access(kind: str, accesses: str) -> None:
    granted = [auth_pb2.Permission(permType=kind, key=b"a")]
    assert [access for access in ("read", "write") if is_granted(Need(access, b"a", b""), granted)] == accesses.split()


@pytest.mark.parametrize(
    ("previous", "text"), [(False, "write a to c:"), (True, "do all of this: write a to c, read a to c:")]
)
def test_deletion_needs_read_access_only_for_its_previous_values(previous: bool, text: str) -> None:
    request = pb.DeleteRangeRequest(key=b"a", range_end=b"c", prev_kv=previous).SerializeToString()
    assert f"user app may not {text}" in missing_permission(b"/etcdserverpb.KV/DeleteRange", request, "app")
