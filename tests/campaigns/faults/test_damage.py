"""What a node finds at its start: damaged, torn and foreign directories, one in use, a port in use."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.proto.rpc_pb2 import DefragmentRequest, PutRequest, RangeRequest
from tests.campaigns.faults.campaign import end_of, files_of
from tests.campaigns.faults.client import Api
from tests.support.channels import is_reached
from tests.support.etcd import GenuineEtcd, etcdctl
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECONDS_MAX = 60.0


@pytest.fixture
def node() -> Iterator[NodeProcess]:
    node = NodeProcess()
    try:
        yield node
    finally:
        node.close()


@contextlib.contextmanager
def connected(node: NodeProcess) -> Iterator[Api]:
    """Connect, however long the node takes: an attempt ends so soon that the first may fail on a busy machine."""
    api = Api(node.endpoint)
    try:
        assert is_reached(api.channel, SECONDS_MAX)
        yield api
    finally:
        api.close()


def put(node: NodeProcess, *items: tuple[bytes, bytes]) -> None:
    with connected(node) as api:
        for key, value in items:
            api.put(PutRequest(key=key, value=value), timeout=SECONDS_MAX)


def defragment(node: NodeProcess) -> None:
    with connected(node) as api:
        api.defragment(DefragmentRequest(), timeout=SECONDS_MAX)


def contents(node: NodeProcess) -> dict[bytes, bytes]:
    with connected(node) as api:
        answer = api.range(RangeRequest(key=b"\0", range_end=b"\0"), timeout=SECONDS_MAX)
    return {kv.key: kv.value for kv in answer.kvs}


def sample(count: int) -> list[tuple[bytes, bytes]]:
    return [(b"key %d" % number, b"value %d " % number * 40) for number in range(count)]


def refused(node: NodeProcess) -> str:
    """Start a node that must refuse; answers the reason in its last log line."""
    node.log_path.unlink(missing_ok=True)
    node.start(wait=False)
    assert end_of(node) == 1, node.log_tail()
    last = json.loads(node.log_path.read_text().splitlines()[-1])
    assert last["level"] == "fatal"
    assert "Traceback" not in node.log_tail()
    return str(last["error"])


def warnings_of(node: NodeProcess) -> list[str]:
    lines = [json.loads(line) for line in node.log_path.read_text().splitlines()]
    return [line["msg"] for line in lines if line["level"] == "warn"]


def fingerprint(directory: Path) -> dict[str, str]:
    """Every file's content, but for the lock."""
    return {
        str(path): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(directory.rglob("*"))
        if path.is_file() and path.name != "lock"
    }


def log_file(node: NodeProcess) -> Path:
    """The log's only segment."""
    (path,) = files_of(node.data_dir, ".wal")
    return path


def written_bytes(path: Path) -> int:
    """Where the zeros begin that a segment ends with."""
    return len(path.read_bytes().rstrip(b"\0"))


def test_startup_fails_on_a_flipped_wal_bit_and_names_the_file_and_offset(node: NodeProcess) -> None:
    node.start()
    put(node, *sample(60))
    node.kill()
    path = log_file(node)
    content = path.read_bytes()
    at = written_bytes(path) // 2
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([content[at] ^ 0x10]))
    before = fingerprint(node.data_dir)
    reason = refused(node)
    found = re.search(r"corrupt at byte (\d+)", reason)
    assert str(path) in reason, reason
    assert found, reason
    assert at - 2048 < int(found[1]) <= at, "names the frame that the byte is in"
    assert "estore" in reason, "says what to do"
    assert fingerprint(node.data_dir) == before, "nothing was changed"
    path.write_bytes(content)
    node.start()
    assert contents(node) == dict(sample(60))


def test_startup_truncates_a_torn_wal_tail_and_keeps_acknowledged_writes(node: NodeProcess) -> None:
    node.start()
    put(node, *sample(40))
    node.kill()
    path = log_file(node)
    acknowledged = written_bytes(path)
    kept = path.read_bytes()[:acknowledged]
    node.start()
    put(node, (b"last", bytes(range(1, 256)) * 20))
    node.kill()
    assert path.read_bytes()[:acknowledged] == kept
    # Truncate inside the last put's own frame. The term that the restart wrote before that put stays intact.
    content = path.read_bytes()
    value_at = content.rindex(b"last")
    os.truncate(path, value_at + 100)
    assert "was cut short" in refused(node), "a power loss does not shrink a preallocated file"
    os.truncate(path, len(content))
    node.log_path.unlink()
    node.start()
    assert any(str(path) in line and "truncated a torn write" in line for line in warnings_of(node)), node.log_tail()
    assert contents(node) == dict(sample(40))
    put(node, (b"after", b"x"))
    node.kill()
    node.log_path.unlink()
    node.start()
    assert contents(node) == {**dict(sample(40)), b"after": b"x"}
    assert not any("truncated a torn write" in line for line in warnings_of(node))


def test_startup_falls_back_to_the_older_snapshot_when_the_newest_is_damaged(node: NodeProcess) -> None:
    node.start()
    for first in (0, 100):
        put(node, *sample(first + 100)[first:])
        # `defragment` returns only after the snapshot is recorded in the WAL. If the kill came before that, the next
        # start would simply delete the snapshot.
        defragment(node)
    put(node, *sample(220)[200:])
    node.kill()
    older, newest = files_of(node.data_dir, ".snap")
    with newest.open("r+b") as file:
        file.seek(200)
        byte = file.read(1)[0]
        file.seek(200)
        file.write(bytes([byte ^ 1]))
    node.log_path.unlink()
    node.start()
    assert contents(node) == dict(sample(220))
    assert files_of(node.data_dir, ".broken") == [newest.with_name(f"{newest.name}.broken")]
    log = node.log_path.read_text()
    assert str(newest) in log
    assert f"restored the state at index {int(older.stem.split('-')[1], 16)}" in log


def test_startup_fails_on_a_data_dir_in_use_without_disturbing_its_owner(node: NodeProcess) -> None:
    node.start()
    put(node, (b"a", b"1"))
    second = NodeProcess(data_dir=node.data_dir)
    try:
        reason = refused(second)
        assert "in use" in reason
        assert str(node.data_dir) in reason
    finally:
        second.close()
    assert contents(node) == {b"a": b"1"}


def test_startup_rejects_a_genuine_etcd_data_dir_and_leaves_it_unchanged() -> None:
    genuine = GenuineEtcd()
    try:
        genuine.start()
        assert etcdctl(genuine.endpoint, "put", "a", "1").exit_code == 0
        genuine.stop()
        before = fingerprint(genuine.data_dir)
        second = NodeProcess(data_dir=genuine.data_dir)
        try:
            reason = refused(second)
        finally:
            second.close()
        assert "this is an etcd data directory" in reason
        assert str(genuine.data_dir) in reason
        assert fingerprint(genuine.data_dir) == before
        genuine.start()
        assert etcdctl(genuine.endpoint, "get", "a", "--print-value-only").stdout == b"1\n"
    finally:
        genuine.close()


def test_startup_fails_on_a_port_in_use_and_names_the_flag(node: NodeProcess) -> None:
    node.start()
    second = NodeProcess()
    second.port = node.port
    try:
        reason = refused(second)
    finally:
        second.close()
    assert f"--listen-client-urls={node.client_url}" in reason
    assert "address already in use" in reason


def test_startup_fails_on_a_wal_file_with_foreign_content(node: NodeProcess) -> None:
    node.start()
    node.kill()
    path = log_file(node)
    path.write_bytes(b"this is not a write-ahead log\n" * 100)
    assert str(path) in refused(node)
