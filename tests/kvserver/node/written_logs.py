"""Writes a member's log entry by entry, and starts the member from that log."""

from __future__ import annotations

from random import Random

from kvserver.config import Config
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.core.membership import Member, addition, removal
from kvserver.node.start.assembly import assemble
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import encode_identity
from kvserver.proto import rpc_pb2 as pb
from kvserver.raft import Entry, EntryType, HardState
from kvserver.storage import Wal, WalOptions
from tests.support.simfs import SimFileSystem

FOUNDERS = tuple(Member(at, (f"http://h:{at}",), f"m{at}") for at in (1, 2, 3))
SEGMENT_BYTES = 16 << 10


def write_log(entries: list[Entry], hard_state: HardState) -> SimFileSystem:
    """Leave the data directory of member 2 as its process left it."""
    fs = SimFileSystem()
    wal = Wal.create(fs, "/data/member/wal", encode_identity(Identity(9, 2, FOUNDERS)), WalOptions(SEGMENT_BYTES))
    assert not list(wal.replay())
    written = [(log_records.ENTRIES, payload) for payload in log_records.encode_entries(entries)] if entries else []
    wal.write([*written, (log_records.HARD_STATE, log_records.encode_hard_state(hard_state))])
    wal.close()
    return fs


def run(fs: SimFileSystem, *, force: bool = True) -> Engine:
    """Start the member and let it do all it can do by itself."""
    assembly = assemble(Config(data_dir="/data", force_new_cluster=force), fs, Random(0))
    engine, wal = assembly.engine, assembly.data_dir.wal
    engine.start()
    while engine.turn_wanted:
        output = engine.ready()
        if output is None:
            continue
        if output.write is not None:
            if output.write.records:
                wal.write(output.write.records)
            engine.persisted(output.write)
        engine.apply()
        for done, result in engine.notify():
            done(result)
    wal.close()
    assembly.data_dir.lock.release()
    return engine


def founding(*more: Entry) -> list[Entry]:
    return [
        *(Entry(1, at, EntryType.CONF_CHANGE, addition(one).encode()) for at, one in enumerate(FOUNDERS, 1)),
        *more,
    ]


def put(index: int, key: bytes) -> Entry:
    return Entry(2, index, EntryType.NORMAL, log_records.PUT + pb.PutRequest(key=key, value=b"v").SerializeToString())


def remove(index: int, member_id: int) -> Entry:
    return Entry(2, index, EntryType.CONF_CHANGE, removal(member_id).encode())
