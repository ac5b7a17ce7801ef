"""The engine of one member: writes, reads, leadership, the end."""

from __future__ import annotations

from collections.abc import Generator
from random import Random

import pytest

from kvserver import errors, limits
from kvserver.node.core import log_records
from kvserver.proto import rpc_pb2 as pb
from tests.kvserver.node.shell import MEMBER, Shell, Ticket, depose, failed, put


def test_write_is_neither_acknowledged_nor_applied_before_it_is_durable() -> None:
    shell = Shell()
    ticket = shell.put(b"k")
    shell.turns()
    assert shell.writing is not None
    assert not ticket.done
    assert shell.value(b"k") is None
    shell.ticks(3, settled=False)
    shell.turns()
    assert not ticket.done
    shell.written()
    shell.turns()
    assert ticket.answer(pb.PutResponse).header.revision == 2  # type: ignore[attr-defined]
    assert shell.value(b"k") == b"v"


def test_proposals_during_a_pending_wal_write_are_batched_into_the_next_write() -> None:
    shell = Shell()
    writes = shell.driver.writes
    first = shell.put(b"first")
    shell.turns()
    rest = []
    for number in range(50):
        rest.append(shell.put(b"%d" % number))
        shell.turns()
    shell.written()
    shell.turns()
    assert shell.answered[-1] is first
    assert shell.writing is not None
    (payload,) = [payload for kind, payload in shell.writing.records if kind == log_records.ENTRIES]
    assert [entry.data for entry in log_records.decode_entries(payload)] == [shell.data_of(ticket) for ticket in rest]
    shell.written()
    shell.turns()
    assert shell.driver.writes - writes == 2
    assert shell.answered[-50:] == rest


@pytest.mark.guarantee
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_engine_acknowledges_writes_in_order_once_and_only_when_durable(seed: int) -> None:
    rng = Random(seed)
    shell = Shell(snapshot_count=30)
    begun = len(shell.answered)
    tickets: list[Ticket] = []
    for step in range(400):
        action = rng.randrange(6)
        if action <= 1:
            tickets.append(shell.put(b"%d" % step, bytes(rng.randrange(40))))
        elif action == 2:
            shell.turn()
        elif action == 3:
            shell.written()
        elif action == 4:
            shell.saved()
        else:
            shell.ticks(settled=False)
        answered = [ticket for ticket in shell.answered[begun:] if ticket in tickets]
        assert answered == tickets[: len(answered)]
        durable = {entry.data for entry in shell.durable_entries()}
        assert all(shell.data_of(ticket) in durable for ticket in answered)
    shell.settle()
    assert all(ticket.done for ticket in tickets)
    revisions = [ticket.answer(pb.PutResponse).header.revision for ticket in tickets]  # type: ignore[attr-defined]
    assert revisions == list(range(2, 2 + len(tickets)))


def test_engine_wakes_the_driver_once_for_a_burst_of_proposals() -> None:
    shell = Shell()
    wakes = shell.driver.wakes
    for number in range(10):
        shell.put(b"%d" % number)
    assert shell.driver.wakes == wakes + 1
    shell.settle()
    shell.put(b"again")
    assert shell.driver.wakes > wakes + 1


def test_put_with_an_unknown_lease_fails_in_request_order_and_consumes_no_revision() -> None:
    shell = Shell()
    first, bad, last = shell.put(b"a"), shell.put(b"b", lease=404), shell.put(b"c")
    shell.settle()
    assert shell.answered[-3:] == [first, bad, last]
    assert failed(bad, errors.LeaseNotFoundError)
    assert last.answer(pb.PutResponse).header.revision == 3  # type: ignore[attr-defined]


def test_write_without_a_leader_waits_until_one_is_elected() -> None:
    shell = Shell(started=False)
    ticket = shell.put(b"k")
    shell.settle()
    assert not ticket.done
    assert shell.engine.pending_count == 1
    shell.driver.start()
    shell.settle()
    assert isinstance(ticket.result, bytes)
    assert shell.value(b"k") == b"v"


def test_writes_without_a_leader_are_bounded_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FORWARDED_MAX", 2)
    shell = Shell(started=False, request_timeout_ticks=5)
    tickets = [shell.put(b"%d" % number) for number in range(3)]
    assert [ticket.done for ticket in tickets] == [False, False, True]
    assert failed(tickets[2], errors.TooManyRequestsError)
    for _ in range(5):
        shell.engine.tick(0.0)
    assert [failed(ticket, errors.RequestTimeoutError) for ticket in tickets[:2]] == [True, True]


def test_engine_rejects_writes_above_the_pending_proposal_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.node.core.engine.PENDING_PROPOSALS_MAX", 3)
    shell = Shell()
    tickets = [shell.put(b"%d" % number) for number in range(5)]
    assert [failed(ticket, errors.TooManyRequestsError) for ticket in tickets] == [False] * 3 + [True] * 2
    shell.settle()
    assert isinstance(shell.do(put(b"again")), bytes)


def test_write_fails_at_its_request_timeout_but_may_still_be_applied_later() -> None:
    shell = Shell(request_timeout_ticks=50)
    early = shell.put(b"early")
    shell.turns()
    shell.ticks(20, settled=False)
    late = shell.put(b"late")
    shell.ticks(29, settled=False)
    assert not early.done
    shell.ticks(1, settled=False)
    assert failed(early, errors.RequestTimeoutError)
    assert not late.done
    shell.settle()
    assert shell.value(b"early") == b"v"
    assert isinstance(late.result, bytes)


def test_pending_write_completes_after_leadership_is_lost_and_regained() -> None:
    shell = Shell()
    changes = shell.engine.leader.changes
    waiting = shell.put(b"k")
    shell.turns()
    depose(shell)
    later = shell.put(b"l")
    assert not waiting.done
    assert not later.done
    assert shell.engine.leader.changes == changes + 1
    assert not shell.engine.reads_are_local
    while not shell.engine.is_leader:
        shell.ticks()
    assert waiting.answer(pb.PutResponse).header.revision == 2  # type: ignore[attr-defined]
    assert later.answer(pb.PutResponse).header.revision == 3  # type: ignore[attr-defined]


def test_reads_wait_until_the_member_leads_and_has_applied_in_its_term() -> None:
    shell = Shell(started=False)
    early = shell.read()
    assert not early.done
    shell.driver.start()
    while not shell.engine.reads_are_local:
        assert not early.done
        assert shell.turn() or shell.written()
    shell.turns()
    assert early.result is None
    late = Ticket(shell)
    shell.engine.read(late)
    assert late.result is None


def test_reads_are_retried_after_the_leader_is_lost() -> None:
    shell = Shell()
    depose(shell)
    waiting = [shell.read() for _ in range(3)]
    shell.settle()
    assert not any(ticket.done for ticket in waiting)
    # No other member responds, so the only voter is elected again after its election timeout.
    while not shell.engine.is_leader:
        shell.ticks()
    assert [ticket.result for ticket in waiting] == [None] * 3
    assert shell.answered[-3:] == waiting


def test_linearizable_read_without_a_leader_fails_at_its_own_request_timeout() -> None:
    shell = Shell(request_timeout_ticks=5)
    depose(shell)
    early = shell.read()
    shell.settle()
    shell.ticks(3)
    late = shell.read()
    shell.ticks(2)
    assert failed(early, errors.RequestTimeoutError)
    assert not late.done
    assert shell.engine.reads_failed == 1
    shell.ticks(3)
    assert failed(late, errors.RequestTimeoutError)
    while not shell.engine.is_leader:
        shell.ticks()


def test_engine_rejects_reads_above_the_pending_read_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PENDING_READS_MAX", 2)
    shell = Shell(started=False)
    tickets = [shell.read() for _ in range(3)]
    assert [ticket.done for ticket in tickets] == [False, False, True]
    assert failed(tickets[2], errors.TooManyRequestsError)


def test_member_publishes_its_attributes_at_each_start_and_the_cluster_version_once() -> None:
    shell = Shell(started=False)
    shell.engine.background_tasks.client_urls = ("http://127.0.0.1:2379",)
    shell.driver.start()
    shell.settle()
    member = shell.machine.membership.get(MEMBER)
    assert member is not None
    assert (member.name, member.client_urls) == ("n", ("http://127.0.0.1:2379",))
    assert shell.machine.membership.cluster_version == "3.5.0"
    # The commit index is persisted lazily, so tick once before the crash.
    shell.ticks()
    last = shell.raft.last_index()
    restarted = shell.after_crash(started=False)
    restarted.engine.background_tasks.client_urls = ("http://127.0.0.1:2379",)
    restarted.driver.start()
    restarted.settle()
    # The two new entries are the leader's empty first entry, and the publication of the member's name and URLs.
    assert restarted.raft.last_index() == last + 2
    assert restarted.engine.is_serving


def test_engine_stop_fails_all_pending_requests() -> None:
    shell = Shell()
    for number in range(20_000):
        shell.put(b"k", b"%d" % number)
    shell.settle()
    closed: list[str] = []

    def long_read() -> Generator[None, None, bytes]:
        try:
            while True:
                yield
        finally:
            closed.append("yes")

    job, waiting_job = Ticket(shell, "job"), Ticket(shell, "waiting job")
    physical = shell.propose(pb.CompactionRequest(revision=15_000, physical=True))
    shell.turns()
    shell.written()
    shell.turns()
    shell.engine.add_job(long_read(), job)
    for _ in range(3):
        shell.engine.work()
    shell.engine.add_job(long_read(), waiting_job)
    running_snapshot = shell.defragment()
    shell.turns()
    wished_snapshot = shell.defragment()
    write = shell.put(b"written")
    shell.turns()
    unwritten = shell.put(b"unwritten")
    shell.engine.reads_are_local = False
    read = shell.read()
    shell.engine.stop()
    late_write, late_read, late_snapshot, late_job = shell.put(b"x"), shell.read(), shell.defragment(), Ticket(shell)
    shell.engine.add_job(long_read(), late_job)
    everybody = [job, waiting_job, physical, running_snapshot, wished_snapshot, write, unwritten, read]
    everybody += [late_write, late_read, late_snapshot, late_job]
    assert all(failed(ticket, errors.StoppedError) for ticket in everybody), [t.name for t in everybody if not t.done]
    assert closed == ["yes"]
    shell.engine.stop()
    # Work that was in flight at the stop may still finish.
    shell.settle()
    assert not shell.engine.has_work


def test_engine_drain_rejects_new_requests_and_completes_pending_ones() -> None:
    shell = Shell()
    write = shell.put(b"k")
    shell.turns()
    shell.engine.drain()
    assert failed(shell.put(b"late"), errors.StoppedError)
    assert not shell.engine.is_drained
    shell.settle()
    assert isinstance(write.result, bytes)
    assert shell.engine.is_drained


def test_engine_applies_a_proposal_that_has_no_callback() -> None:
    shell = Shell()
    request = put(b"k")
    shell.engine.propose(b"\1", request.SerializeToString(), request, None)
    shell.engine.propose(b"\4", pb.CompactionRequest(revision=1, physical=True).SerializeToString(), None, None)
    shell.settle()
    assert shell.value(b"k") == b"v"
    shell.engine.propose(b"\1", request.SerializeToString(), request, None)
    shell.engine.stop()
    shell.engine.propose(b"\1", request.SerializeToString(), request, None)
