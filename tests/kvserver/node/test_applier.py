"""Entries that take many steps, and long reads: nobody sees them half done, nobody waits long."""

from __future__ import annotations

from collections.abc import Generator
from random import Random

import pytest

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.mvcc.txn import Txn
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.shell import PUT_OPERATION, Shell, Ticket, failed, grant, put, txn


@pytest.fixture
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.node.core.state_machine.APPLY_KEYS_AT_ONCE", 3)
    monkeypatch.setattr("kvserver.mvcc.store.SLICE_KEYS", 2)
    monkeypatch.setattr("kvserver.mvcc.store.Store.SLICE_KEYS", 2)


DELETE_ALL = pb.DeleteRangeRequest(key=b"k", range_end=b"l")


def count(shell: Shell) -> int:
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)
    return pb.RangeResponse.FromString(shell.machine.range(request)).count


@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize(
    "request_",
    [
        DELETE_ALL,
        pb.LeaseRevokeRequest(ID=5),
        pb.TxnRequest(success=[pb.RequestOp(request_delete_range=DELETE_ALL)]),
    ],
)
def test_incremental_apply_of_many_keys_is_atomic_to_readers(
    request_: pb.DeleteRangeRequest | pb.LeaseRevokeRequest | pb.TxnRequest,
) -> None:
    shell = Shell()
    grant(shell, 5, 100)
    for number in range(20):
        shell.do(pb.PutRequest(key=b"k%02d" % number, lease=5))
    before = shell.put(b"z")
    deletion = shell.propose(request_)
    behind = [shell.put(b"k05"), shell.put(b"y")]
    shell.turns()
    shell.written()
    shell.turns()
    assert before.done
    steps = 0
    listed: list[Ticket] = []
    while not deletion.done:
        assert count(shell) == 21
        assert shell.machine.lessor.exists(5)
        assert not behind[0].done
        reader = shell.read()
        assert reader.result is None
        keys = Ticket(shell, "keys")
        shell.service.lease_time_to_live(pb.LeaseTimeToLiveRequest(ID=5, keys=True), keys)
        # The call waits for the deletion to finish, so that it never lists only some of the lease's keys.
        assert not keys.done
        listed.append(keys)
        # A snapshot that is requested during the deletion must contain the state before the deletion.
        shell.defragment()
        shell.turns()
        assert shell.engine.work()
        steps += 1
    assert steps > 8
    assert count(shell) == 1
    shell.settle()
    revisions = [ticket.answer(pb.PutResponse).header.revision for ticket in behind]  # type: ignore[attr-defined]
    first = deletion.answer(pb.DeleteRangeResponse).header.revision  # type: ignore[attr-defined]
    assert revisions == [first + 1, first + 2]
    assert all(not keys.answer(pb.LeaseTimeToLiveResponse).keys for keys in listed)
    restarted = shell.after_crash()
    assert restarted.machine.store.hash_kv() == shell.machine.store.hash_kv()


@pytest.mark.usefixtures("_small_steps")
def test_large_read_txn_sees_one_revision_without_blocking_writes() -> None:
    shell = Shell()
    for number in range(10):
        shell.do(put(b"k%d" % number))
    revision = shell.machine.store.revision
    everything = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l"))
    request = txn(everything, everything)
    ticket = Ticket(shell, request)
    shell.service.txn(request.SerializeToString(), Txn(request), ticket)
    assert shell.engine.work()
    assert not ticket.done
    assert isinstance(shell.do(DELETE_ALL), bytes)
    while shell.engine.work():
        pass
    answer = ticket.answer(pb.TxnResponse)
    assert answer.header.revision == revision
    for response in answer.responses:
        assert response.response_range.header.revision == revision
        assert [kv.key for kv in response.response_range.kvs] == [b"k%d" % number for number in range(10)]


@pytest.mark.usefixtures("_small_steps")
def test_txn_with_limit_or_count_only_range_reads_is_applied_without_background_work() -> None:
    shell = Shell()
    for number in range(10):
        shell.do(put(b"k%d" % number))
    limited = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l", limit=1))
    counted = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", range_end=b"l", count_only=True))
    written = shell.propose(txn(limited, counted, PUT_OPERATION))
    shell.turns()
    shell.written()
    shell.turns()
    assert not shell.engine.has_work
    assert written.answer(pb.TxnResponse).responses[1].response_range.count == 10


def large_txn(rng: Random) -> pb.TxnRequest:
    """Read and delete ranges, which may meet, and put a key that may be in them if they have no end."""
    operations = []
    for _ in range(rng.randrange(1, 5)):
        key, end = b"%02d" % rng.randrange(60), rng.choice((b"%02d" % rng.randrange(60), b"\0"))
        if rng.random() < 0.5:
            operations.append(pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end)))
        else:
            deletion = pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=rng.random() < 0.5)
            operations.append(pb.RequestOp(request_delete_range=deletion))
    unbounded = all(operation.request_delete_range.range_end in (b"", b"\0") for operation in operations)
    written = b"%02d" % rng.randrange(60) if unbounded else b"p"
    operations.insert(rng.randrange(len(operations)), pb.RequestOp(request_put=put(written)))
    return txn(*operations)


@pytest.mark.parametrize("seed", range(5))
def test_applying_log_entries_in_slices_gives_the_same_store_and_responses_as_all_at_once(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes = set()
    for at_once in (0, 1_000_000):
        monkeypatch.setattr("kvserver.node.core.state_machine.APPLY_KEYS_AT_ONCE", at_once)
        monkeypatch.setattr("kvserver.mvcc.store.SLICE_KEYS", 3)
        rng = Random(seed)
        shell = Shell()
        grant(shell, 5, 100)
        tickets = []
        for _ in range(300):
            key = b"%02d" % rng.randrange(60)
            action = rng.randrange(14)
            if action < 8:
                tickets.append(shell.put(key, lease=rng.choice((0, 5)) if shell.machine.lessor.exists(5) else 0))
            elif action < 10:
                end = b"%02d" % rng.randrange(60)
                tickets.append(shell.propose(pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=True)))
            elif action == 10:
                tickets.append(shell.propose(pb.LeaseRevokeRequest(ID=5)))
            elif action >= 12:
                tickets.append(shell.propose(large_txn(rng)))
            else:
                tickets.append(shell.propose(pb.CompactionRequest(revision=shell.machine.store.revision)))
            if rng.random() < 0.3:
                shell.settle()
        shell.settle()
        answers = tuple(ticket.result if isinstance(ticket.result, bytes) else str(ticket.result) for ticket in tickets)
        hashes.add((shell.machine.store.hash_kv(), answers))
    assert len(hashes) == 1


def counting(count: int, log: list[str], name: str) -> Generator[None, None, bytes]:
    for _ in range(count):
        log.append(name)
        yield
    return name.encode()


def test_engine_interleaves_long_reads_with_bounded_concurrency() -> None:
    shell = Shell()
    log: list[str] = []
    count = limits.JOBS_AT_ONCE + 2
    tickets = [Ticket(shell, number) for number in range(count)]
    for number, ticket in enumerate(tickets):
        shell.engine.add_job(counting(3, log, str(number)), ticket)
    for _ in range(limits.JOBS_AT_ONCE):
        assert shell.engine.work()
    assert log == [str(number) for number in range(limits.JOBS_AT_ONCE)]
    while shell.engine.work():
        pass
    assert [ticket.result for ticket in tickets] == [b"%d" % number for number in range(count)]
    assert not shell.engine.has_work


def test_failed_long_read_does_not_affect_other_reads(caplog: pytest.LogCaptureFixture) -> None:
    def broken() -> Generator[None, None, bytes]:
        yield
        raise ZeroDivisionError

    def refused() -> Generator[None, None, bytes]:
        yield
        raise errors.CompactedError

    shell = Shell()
    bad, expected, good = Ticket(shell), Ticket(shell), Ticket(shell)
    shell.engine.add_job(broken(), bad)
    shell.engine.add_job(refused(), expected)
    shell.engine.add_job(counting(3, [], "good"), good)
    shell.settle()
    assert isinstance(bad.result, KvError)
    assert "internal error" in str(bad.result)
    assert "ZeroDivisionError" in caplog.text
    assert failed(expected, errors.CompactedError)
    assert good.result == b"good"


def test_engine_rejects_long_reads_above_the_pending_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PENDING_JOBS_MAX", 1)
    shell = Shell()
    tickets = [Ticket(shell) for _ in range(2)]
    for ticket in tickets:
        shell.engine.add_job(counting(1, [], "x"), ticket)
    assert failed(tickets[1], errors.TooManyRequestsError)


@pytest.mark.parametrize("by_operations", [False, True])
def test_committed_entries_are_applied_in_bounded_batches_per_event_loop_turn(
    by_operations: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvserver.node.core.applier.APPLY_ENTRIES_AT_ONCE", 1000 if by_operations else 4)
    monkeypatch.setattr("kvserver.node.core.applier.APPLY_OPERATIONS_AT_ONCE", 3)
    monkeypatch.setattr("kvserver.node.core.state_machine.TXN_OPERATIONS_FEW", 0)
    shell = Shell()
    tickets = []
    for number in range(10):
        tickets.append(
            shell.propose(txn(pb.RequestOp(request_put=put(b"k%d" % number)))) if by_operations else shell.put(b"k")
        )
    while not shell.written():
        shell.turn()
    done = [sum(ticket.done for ticket in tickets)]
    while shell.turn():
        done.append(sum(ticket.done for ticket in tickets))
    assert done == [4, 8, 10]
    assert shell.machine.store.revision == 11
    restarted = shell.after_crash()
    assert restarted.machine.store.hash_kv() == shell.machine.store.hash_kv()


def test_keys_that_short_txns_read_count_against_the_budget_of_a_turn() -> None:
    shell = Shell()
    for number in range(limits.APPLY_KEYS_AT_ONCE):
        shell.put(b"read/%d" % number)
    shell.settle()
    read = pb.RequestOp(request_range=pb.RangeRequest(key=b"read/", range_end=b"read0"))
    tickets = [shell.propose(txn(read, PUT_OPERATION)) for _ in range(100)]
    while not shell.written():
        shell.turn()
    assert sum(ticket.done for ticket in tickets) == limits.RANGE_KEYS_PER_OPERATION + 1
    shell.settle()
    assert all(ticket.done for ticket in tickets)


def test_one_turn_applies_a_bounded_number_of_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.node.core.applier.APPLY_BYTES_AT_ONCE", 1500)
    shell = Shell()
    tickets = [shell.put(b"k", bytes(1000)) for _ in range(6)]
    shell.turns()
    shell.written()
    counts = [sum(ticket.done for ticket in tickets)]
    while shell.turn():
        counts.append(sum(ticket.done for ticket in tickets))
    assert sorted(set(counts) - {0}) == [2, 4, 6]
