"""``elect``: campaigns and leads until interrupted or while a program runs, or observes the leader."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from types import FrameType

from kvserver.errors import CompactedError
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.proto.conventions import prefix_end
from recipes.ctl.core.arguments import split_program
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.resuming_watches import next_events
from recipes.ctl.core.transport import CallError, Client
from recipes.ctl.etcdctl.lock import acquire, owner_of
from recipes.locks.keys import is_candidate
from recipes.locks.leased_range import LeaseSearch

Handler = signal.Handlers | int | None


def run(invocation: Invocation) -> None:
    """Campaign with a proposal, or observe."""
    listen, owner = invocation.flags.on("listen"), owner_of(invocation)
    names, program = split_program(invocation)
    # Parse `elect NAME -- WORD` as etcdctl does: the word is the proposal, and not a program.
    if not names or (len(names) == len(program) == 1 and owner is None):
        if names:
            invocation.eprint(f"{program[0]!r} is treated as the proposal; to run it, put a proposal before --")
        names, program = invocation.words, []
    if len(names) not in (1, 2):
        raise bad_args("elect takes one election name argument and an optional proposal argument")
    invocation.check_namespace(invocation.args[0])
    client = invocation.client()
    campaigns = len(names) == 2 or owner is not None or bool(program)
    if not campaigns and not listen:
        raise bad_args("no proposal argument but -l not set")
    if campaigns and listen:
        raise bad_args("proposal given but -l is set")
    if len(names) == 2 and owner is not None:
        raise bad_args("--owner replaces the proposal: specify only one of them")
    if campaigns:
        acquire(invocation, invocation.args[1] if len(names) == 2 else owner, program)
        return
    with _Interrupts(client) as interrupts:
        try:
            _observe(invocation, client)
        except CallError as error:
            if not interrupts.seen:
                raise CommandError(EXIT_ERROR, str(error)) from None


def _observe(invocation: Invocation, client: Client) -> None:
    shown = None
    while True:
        try:
            for header, leader in _proclamations(client, invocation.args[0] + b"/", invocation.timeout):
                if leader != shown:
                    shown = leader
                    _show(invocation, header, leader)
        except CallError as error:
            # A long-idle watch may find its revision compacted when it reconnects.
            if error.message != CompactedError.message:
                raise


def _proclamations(
    client: Client, prefix: bytes, timeout: float
) -> Iterator[tuple[rpc_pb2.ResponseHeader, kv_pb2.KeyValue]]:
    """Yield the current or next leader's key, and each update to it, until it is deleted."""
    oldest = rpc_pb2.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        sort_target=rpc_pb2.RangeRequest.CREATE,
        sort_order=rpc_pb2.RangeRequest.ASCEND,
        limit=1,
    )
    response = client.call("KV/Range", oldest, rpc_pb2.RangeResponse, timeout)
    header, candidates = response.header, list(response.kvs)
    # The oldest key under the prefix may be ordinary data, or belong to an election with a longer name. If so, search
    # for the real candidates.
    if candidates and not is_candidate(prefix, candidates[0].key, candidates[0].lease):
        search = LeaseSearch(prefix)
        while search.pending:
            search.receive(client.call("KV/Txn", search.request(), rpc_pb2.TxnResponse, timeout))
        candidates = [kv for kv in search.found if is_candidate(prefix, kv.key, kv.lease)]
    if candidates:
        leader = candidates[0]
    else:
        header.revision, leader = _first_leader(client, prefix, header.revision + 1)
    yield header, leader
    while True:
        for event in next_events(
            client, rpc_pb2.WatchCreateRequest(key=leader.key, start_revision=header.revision + 1)
        ):
            if event.type == kv_pb2.Event.DELETE:
                return
            header.revision = event.kv.mod_revision
            yield header, event.kv


def _first_leader(client: Client, prefix: bytes, revision: int) -> tuple[int, kv_pb2.KeyValue]:
    """Wait for the first candidate of an election that has none."""
    request = rpc_pb2.WatchCreateRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        start_revision=revision,
        filters=[rpc_pb2.WatchCreateRequest.NODELETE],
    )
    while True:
        for event in next_events(client, request):
            if is_candidate(prefix, event.kv.key, event.kv.lease):
                return event.kv.mod_revision, event.kv
            request.start_revision = event.kv.mod_revision + 1


def _show(invocation: Invocation, header: rpc_pb2.ResponseHeader, leader: kv_pb2.KeyValue) -> None:
    invocation.printer().get(rpc_pb2.RangeResponse(header=header, kvs=[leader]))
    invocation.stdout.flush()


class _Interrupts:
    """Context manager that catches SIGINT and SIGTERM and wakes the client, so that a leader can resign.

    It does nothing outside the main thread.

    Attributes:
        seen: Whether a signal was received.
    """

    def __init__(self, client: Client) -> None:
        self.seen = False
        self._client = client
        self._before: dict[int, object] = {}
        self._wakeup = -1

    def __enter__(self) -> _Interrupts:
        if threading.current_thread() is threading.main_thread():
            self._wakeup = signal.set_wakeup_fd(self._client.wake_descriptor(), warn_on_full_buffer=False)
            for number in (signal.SIGINT, signal.SIGTERM):
                self._before[number] = signal.signal(number, self._take)
        return self

    def _take(self, number: int, frame: FrameType | None) -> None:
        self.seen = True
        self._client.interrupted = True

    def __exit__(self, *failure: object) -> None:
        self._client.interrupted = False
        if self._before:
            signal.set_wakeup_fd(self._wakeup)
        for number, handler in self._before.items():
            signal.signal(number, handler)  # type: ignore[arg-type]
