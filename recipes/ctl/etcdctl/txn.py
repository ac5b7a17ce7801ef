"""``txn``: reads comparisons and operations from standard input."""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO

from kvserver.proto import rpc_pb2
from kvserver.system.bounded_input import STDIN, InputTooLargeError, read_line
from recipes.ctl.command_tree import del_command, get_command, put_command
from recipes.ctl.core.commands import Command, UnknownCommandError
from recipes.ctl.core.exit_codes import (
    EXIT_BAD_CONNECTION,
    EXIT_INVALID_INPUT,
    CommandError,
)
from recipes.ctl.core.flags import FlagError
from recipes.ctl.core.gotext import parse_int, quote
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.settings import request_bytes_max
from recipes.ctl.core.tokenizer import scan_comparison, split_words
from recipes.ctl.etcdctl.delete import delete_request
from recipes.ctl.etcdctl.get import range_request
from recipes.ctl.etcdctl.put import put_request

_RESULTS = {
    "=": rpc_pb2.Compare.EQUAL,
    "!=": rpc_pb2.Compare.NOT_EQUAL,
    ">": rpc_pb2.Compare.GREATER,
    "<": rpc_pb2.Compare.LESS,
}
_TARGETS = {
    "ver": rpc_pb2.Compare.VERSION,
    "version": rpc_pb2.Compare.VERSION,
    "c": rpc_pb2.Compare.CREATE,
    "create": rpc_pb2.Compare.CREATE,
    "m": rpc_pb2.Compare.MOD,
    "mod": rpc_pb2.Compare.MOD,
    "val": rpc_pb2.Compare.VALUE,
    "value": rpc_pb2.Compare.VALUE,
    "lease": rpc_pb2.Compare.LEASE,
}


def run(invocation: Invocation) -> None:
    """Read a txn and run it."""
    invocation.expect_words(0, "txn command does not accept argument")
    # Report invalid settings or a failed login before reading the input.
    invocation.client()
    request = rpc_pb2.TxnRequest()
    _prompt(invocation, "compares:")
    script = _Script(invocation)
    for line in script.section():
        request.compare.append(parse_compare(line))
    for title, operations in (
        ("success requests (get, put, del):", request.success),
        ("failure requests (get, put, del):", request.failure),
    ):
        _prompt(invocation, title)
        for line in script.section():
            operations.append(parse_operation(line))
    operands = [getattr(one, str(one.WhichOneof("request"))) for one in (*request.success, *request.failure)]
    for one in (*request.compare, *operands):
        invocation.check_namespace(one.key, getattr(one, "range_end", b""))
    response = invocation.call("KV/Txn", request, rpc_pb2.TxnResponse)
    invocation.printer().txn(response)


def _prompt(invocation: Invocation, text: str) -> None:
    if invocation.flags.on("interactive"):
        invocation.line(text)
        invocation.stdout.flush()


class _Script:
    """The lines of standard input, limited to four times the request size: an escaped byte takes four."""

    def __init__(self, invocation: Invocation) -> None:
        self._stdin = invocation.stdin
        self._bytes_left = self._bytes_max = 4 * request_bytes_max(invocation.flags)

    def section(self) -> Iterator[bytes]:
        """Read up to an empty line."""
        # Collect the lines in one buffer, because a list of short lines would take twenty times as much memory.
        text = bytearray()
        while (line := self._line()).strip():
            text += line
        return map(bytes.strip, BytesIO(text))

    def _line(self) -> bytes:
        try:
            line = read_line(self._stdin, self._bytes_left)
        except InputTooLargeError:
            raise InputTooLargeError(STDIN, self._bytes_max) from None
        if not line.endswith(b"\n"):
            raise CommandError(EXIT_INVALID_INPUT, "EOF")
        self._bytes_left -= len(line)
        return line


def parse_compare(line: bytes) -> rpc_pb2.Compare:
    """Parse a comparison.

    Raises:
        CommandError: The line is not a valid comparison.
    """
    text = line.decode("utf-8", "surrogateescape")
    head, parenthesis, rest = line.partition(b"(")
    if not parenthesis:
        raise CommandError(EXIT_INVALID_INPUT, f"malformed comparison: {text}")
    target = head.decode("utf-8", "surrogateescape")
    found, key, operator_bytes, value = scan_comparison(rest)
    operator = operator_bytes.decode("utf-8", "surrogateescape")
    if found != 3:
        got = f"{target}({quote(key)}) {operator} {quote(value)}"
        raise CommandError(EXIT_INVALID_INPUT, f"malformed comparison: {text}; got {got}")
    kind = _TARGETS.get(target)
    if kind is None:
        raise CommandError(EXIT_INVALID_INPUT, f"malformed comparison: {text} (unknown target {target})")
    compare = rpc_pb2.Compare(key=key, target=kind)
    number = 0
    if kind != rpc_pb2.Compare.VALUE:
        try:
            number = parse_int(value.decode("utf-8", "surrogateescape"), 16 if kind == rpc_pb2.Compare.LEASE else 10)
        except ValueError:
            raise CommandError(EXIT_INVALID_INPUT, f"invalid txn compare request: {text}") from None
    result = _RESULTS.get(operator)
    if result is None:
        # etcdctl panics on an unknown operator, so use the exit code of that panic.
        raise CommandError(EXIT_BAD_CONNECTION, f"malformed comparison: {text} (unknown operator {operator})")
    compare.result = result
    if kind == rpc_pb2.Compare.VALUE:
        compare.value = value
    elif kind == rpc_pb2.Compare.VERSION:
        compare.version = number
    elif kind == rpc_pb2.Compare.CREATE:
        compare.create_revision = number
    elif kind == rpc_pb2.Compare.MOD:
        compare.mod_revision = number
    else:
        compare.lease = number
    return compare


def parse_operation(line: bytes) -> rpc_pb2.RequestOp:
    """Parse an operation: a ``get``, ``put`` or ``del`` with that command's flags.

    A ``put`` must include its value, because standard input carries the txn itself.

    Raises:
        CommandError: The line is not a valid operation.
    """
    text = line.decode("utf-8", "surrogateescape")
    words = split_words(line)
    if len(words) < 2:
        raise CommandError(EXIT_INVALID_INPUT, f"invalid txn compare request: {text}")
    root = Command("txn", "", children=(put_command(), get_command(), del_command()))
    try:
        command, rest = root.find([word.decode("utf-8", "surrogateescape") for word in words])
        flags = command.flag_set()
        args = [word.encode("utf-8", "surrogateescape") for word in flags.parse(rest)]
    except (UnknownCommandError, FlagError):
        raise CommandError(EXIT_INVALID_INPUT, f"invalid txn request: {text}") from None
    if command.name == "put":
        return rpc_pb2.RequestOp(request_put=put_request(args, flags))
    if command.name == "get":
        return rpc_pb2.RequestOp(request_range=range_request(args, flags))
    if command.name == "del":
        return rpc_pb2.RequestOp(request_delete_range=delete_request(args, flags))
    raise CommandError(EXIT_INVALID_INPUT, f"invalid txn request: {text}")
