"""The KV service: Range, RangeStream, Put, DeleteRange, Txn, Compact."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from functools import partial

from google.protobuf.message import DecodeError

from kvserver.api.calls import VERSION, certificate_name, read_call, unchecked, write_call
from kvserver.api.streams import TaskCall, checked
from kvserver.errors import Code, KvError
from kvserver.limits import TXN_BYTES_AT_ONCE, TXN_BYTES_COUNTED_MAX
from kvserver.mvcc.requests import check_delete_range, check_put, check_range, options_of
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.node.service import NodeService
from kvserver.proto.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest
from kvserver.wire.server import RequestHead, Responder, StreamMethod, UnaryHandler, UnaryMethod

PREFIX = b"/etcdserverpb.KV/"


def methods(node: NodeService) -> dict[bytes, UnaryMethod | StreamMethod]:
    """Return the service's methods by path."""
    return {
        PREFIX + b"Range": UnaryMethod(_range_call(node)),
        PREFIX + b"RangeStream": StreamMethod(
            checked(node, lambda stream: TaskCall(stream, "RangeStream", partial(_range_stream, node)))
        ),
        PREFIX + b"Put": UnaryMethod(write_call(node, "Put", PutRequest.FromString, check_put, node.put)),
        PREFIX + b"DeleteRange": UnaryMethod(
            write_call(node, "DeleteRange", DeleteRangeRequest.FromString, check_delete_range, node.delete_range)
        ),
        PREFIX + b"Txn": UnaryMethod(_txn_call(node)),
        PREFIX + b"Compact": UnaryMethod(
            write_call(node, "Compact", CompactionRequest.FromString, unchecked, node.compact)
        ),
    }


async def _range_stream(node: NodeService, message: bytes, call: TaskCall) -> None:
    """Stream a range to a client, with backpressure."""
    request = RangeRequest.FromString(message)
    check_range(request)
    options = options_of(request)
    if request.sort_order and (request.sort_target, request.sort_order) != (RangeRequest.KEY, RangeRequest.ASCEND):
        raise KvError("RangeStream does not support custom sort orders", Code.UNIMPLEMENTED)
    if options.filtered:
        raise KvError("RangeStream does not support revision filters", Code.UNIMPLEMENTED)
    async with aclosing(node.range_stream(request)) as chunks:
        async for chunk in chunks:
            await call.send(chunk, node.responses)


def _range_call(node: NodeService) -> UnaryHandler:
    """Build the Range handler, with a fast path that serves a plain single-key read without parsing the request.

    Such a request is the tag of ``key``, a length and the key. Hot: called once per client read (benchmark ``range``).
    """
    general = read_call(node, "Range", RangeRequest.FromString, check_range, node.range)
    # `plain` serves a single-key request that the fast path could not answer. It skips validation, because a request
    # for one key without options is always valid.
    plain = read_call(node, "Range", RangeRequest.FromString, unchecked, node.range)
    get = node.get
    get_as_user = node.get_as_user
    times = node.times

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        size = len(message) - 2
        # Fast path, without parsing: the request is only a short key (tag 0x0A, a one-byte length, the key).
        if (
            0 < size < 0x80
            and message[1] == size
            and message[0] == 0x0A
            and (VERSION not in (metadata := head.metadata) or metadata[VERSION].isascii())
        ):
            key = message[2:]
            response = get_as_user(metadata, certificate_name(conn), key) if node.is_restricted else get(key)
            if response is not None:
                times.quick_gets += 1
                conn.respond(stream_id, response)
            else:
                plain(conn, stream_id, head, message)
        else:
            general(conn, stream_id, head, message)

    return handle


def _txn_call(node: NodeService) -> UnaryHandler:
    """Build the Txn handler. Large txns are parsed and validated on a thread, so that they do not block the loop."""
    threads: list[ThreadPoolExecutor] = []

    def parse(message: bytes) -> Txn:
        return Txn.parse(message, node.txn_operations_max)

    def parse_and_check(message: bytes) -> Txn:
        txn = parse(message)
        check_txn(txn)
        return txn

    general = write_call(node, "Txn", parse, check_txn, node.txn)

    def handle(conn: Responder, stream_id: int, head: RequestHead, message: bytes) -> None:
        size = len(message)
        if size <= TXN_BYTES_AT_ONCE:
            general(conn, stream_id, head, message)
            return
        try:
            txn = Txn.parse_if_short(message, node.txn_operations_max) if size <= TXN_BYTES_COUNTED_MAX else None
        except DecodeError:
            # The general handler parses the message again, and reports the decode error to the client.
            general(conn, stream_id, head, message)
            return
        if txn is not None:
            write_call(node, "Txn", lambda _: txn, check_txn, node.txn)(conn, stream_id, head, message)
            return

        def resume(parsed: asyncio.Future[Txn]) -> None:
            write_call(node, "Txn", lambda _: parsed.result(), unchecked, node.txn)(conn, stream_id, head, message)

        if not threads:
            # Use a single thread, because each additional one would compete with the event loop for the GIL.
            threads.append(ThreadPoolExecutor(1, "txns"))
        asyncio.get_running_loop().run_in_executor(threads[0], parse_and_check, message).add_done_callback(resume)

    return handle
