"""``get``."""

from __future__ import annotations

import time
from collections.abc import Sequence

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_BAD_FEATURE, EXIT_ERROR, CommandError, as_command_error, bad_args
from recipes.ctl.core.flags import FlagSet, linearizable
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.ranges import resolve
from recipes.ctl.core.transport import CallError, Client

_ORDERS = {
    "": rpc_pb2.RangeRequest.NONE,
    "ASCEND": rpc_pb2.RangeRequest.ASCEND,
    "DESCEND": rpc_pb2.RangeRequest.DESCEND,
}
_TARGETS = {
    "": rpc_pb2.RangeRequest.KEY,
    "KEY": rpc_pb2.RangeRequest.KEY,
    "CREATE": rpc_pb2.RangeRequest.CREATE,
    "MODIFY": rpc_pb2.RangeRequest.MOD,
    "VALUE": rpc_pb2.RangeRequest.VALUE,
    "VERSION": rpc_pb2.RangeRequest.VERSION,
}


def run(invocation: Invocation) -> None:
    """Read a key or a range."""
    flags = invocation.flags
    request = range_request(invocation.args, flags)
    invocation.check_namespace(request.key, request.range_end)
    client = invocation.client()
    with as_command_error(EXIT_ERROR, CallError):
        if flags.on("stream"):
            response = _streamed(client, request, invocation.timeout)
        else:
            response = client.call("KV/Range", request, rpc_pb2.RangeResponse, invocation.timeout)
    print_range(invocation, response)


def print_range(invocation: Invocation, response: rpc_pb2.RangeResponse) -> None:
    """Print a range response according to the ``get`` flags."""
    flags = invocation.flags
    printer = invocation.printer()
    if flags.on("count-only") and printer.name != "fields":
        raise bad_args("--count-only is only for `--write-out=fields`")
    if flags.on("print-value-only"):
        from recipes.ctl.core.printers.simple import SimplePrinter

        if not isinstance(printer, SimplePrinter):
            raise bad_args("print-value-only is only for `--write-out=simple`")
        printer.value_only = True
    printer.get(response)


def _streamed(client: Client, request: rpc_pb2.RangeRequest, timeout: float) -> rpc_pb2.RangeResponse:
    """Call ``RangeStream`` and merge its chunks into one response.

    Raises:
        CallError: The call failed.
    """
    deadline = time.monotonic() + timeout
    for _ in client.targets:
        try:
            return _merged_parts(client, request, deadline)
        except CallError as error:
            if not client.recover(error.code, error.message):
                raise
    return _merged_parts(client, request, deadline)


def _merged_parts(client: Client, request: rpc_pb2.RangeRequest, deadline: float) -> rpc_pb2.RangeResponse:
    stream = client.stream("KV/RangeStream", deadline)
    stream.send(request)
    stream.end_sending()
    response = rpc_pb2.RangeResponse()
    while (part := client.receive(stream, deadline)) is not None:
        response.MergeFrom(rpc_pb2.RangeStreamResponse.FromString(part).range_response)
    return response


def range_request(args: Sequence[bytes], flags: FlagSet) -> rpc_pb2.RangeRequest:
    """Build the request from a command line. Also used by ``txn``.

    Raises:
        CommandError: The arguments or flags are invalid.
    """
    prefix, from_key = flags.on("prefix"), flags.on("from-key")
    if not args:
        raise bad_args("get command needs one argument as key and an optional argument as range_end")
    if prefix and from_key:
        raise bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one")
    if flags.on("keys-only") and flags.on("count-only"):
        raise bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one")
    serializable = flags.has("consistency") and not linearizable(flags)
    if len(args) > 1 and (prefix or from_key):
        raise bad_args("too many arguments, only accept one argument when `--prefix` or `--from-key` is set")
    order = _ORDERS.get(flags.text("order").upper())
    if order is None:
        raise CommandError(EXIT_BAD_FEATURE, f"bad sort order {flags.text('order')}")
    target = _TARGETS.get(flags.text("sort-by").upper())
    if target is None:
        raise CommandError(EXIT_BAD_FEATURE, f"bad sort target {flags.text('sort-by')}")
    create, modified = _revisions(flags, "create"), _revisions(flags, "mod")
    key, end = resolve(args[0], args[1] if len(args) > 1 else None, prefix=prefix, from_key=from_key)
    return rpc_pb2.RangeRequest(
        key=key,
        range_end=end,
        limit=flags.number("limit"),
        revision=max(0, flags.number("rev")),
        sort_order=order,
        sort_target=target,
        serializable=serializable,
        keys_only=flags.on("keys-only"),
        count_only=flags.on("count-only"),
        min_create_revision=create[0],
        max_create_revision=create[1],
        min_mod_revision=modified[0],
        max_mod_revision=modified[1],
    )


def _revisions(flags: FlagSet, kind: str) -> tuple[int, int]:
    """Return the minimum and maximum for one kind of revision; 0 means unbounded.

    Raises:
        CommandError: The minimum exceeds the maximum.
    """
    low, high = (max(0, flags.number(f"{end}-{kind}-rev")) for end in ("min", "max"))
    if high and low > high:
        name = kind.capitalize()
        raise CommandError(EXIT_BAD_FEATURE, f"getMin{name}Rev(={low}) > getMax{name}Rev(={high})")
    return low, high
