"""``put``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvserver.proto import rpc_pb2
from kvserver.system.bounded_input import InputTooLargeError, read_stream
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.flags import FlagSet
from recipes.ctl.core.gotext import parse_int
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.settings import request_bytes_max

_NO_VALUE = "put command needs 1 argument and input from stdin or 2 arguments"


def run(invocation: Invocation) -> None:
    """Write a key."""
    request = put_request(invocation.args, invocation.flags, lambda: _stdin_value(invocation))
    invocation.check_namespace(request.key)
    response = invocation.call("KV/Put", request, rpc_pb2.PutResponse)
    invocation.printer().put(response)


def _stdin_value(invocation: Invocation) -> bytes:
    try:
        return read_stream(invocation.stdin, request_bytes_max(invocation.flags))
    except InputTooLargeError as error:
        raise CommandError(EXIT_ERROR, f"{error} (--max-request-bytes)") from None


def put_request(args: Sequence[bytes], flags: FlagSet, read_value: Callable[[], bytes] = bytes) -> rpc_pb2.PutRequest:
    """Build the request from a command line. Also used by ``txn``.

    Raises:
        CommandError: The arguments or flags are invalid.
    """
    ignore_value = flags.on("ignore-value")
    if not args:
        raise bad_args(_NO_VALUE)
    if ignore_value and len(args) > 1:
        raise bad_args("put command needs only 1 argument when 'ignore-value' is set")
    value = b""
    if not ignore_value:
        value = args[1] if len(args) > 1 else read_value()
        if len(args) == 1 and not value:
            raise bad_args(_NO_VALUE)
    try:
        lease = parse_int(flags.text("lease"), 16)
    except ValueError as error:
        raise bad_args(f"bad lease ID ({error}), expecting ID in Hex") from None
    return rpc_pb2.PutRequest(
        key=args[0],
        value=value,
        lease=lease,
        prev_kv=flags.on("prev-kv"),
        ignore_value=ignore_value,
        ignore_lease=flags.on("ignore-lease"),
    )
