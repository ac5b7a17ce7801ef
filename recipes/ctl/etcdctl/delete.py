"""``del``."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.flags import FlagSet
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.ranges import resolve


def run(invocation: Invocation) -> None:
    """Delete a key or a range."""
    request = delete_request(invocation.args, invocation.flags)
    invocation.check_namespace(request.key, request.range_end)
    response = invocation.call("KV/DeleteRange", request, rpc_pb2.DeleteRangeResponse)
    invocation.printer().delete(response)


def delete_request(args: Sequence[bytes], flags: FlagSet) -> rpc_pb2.DeleteRangeRequest:
    """Build the request from a command line. Also used by ``txn``.

    Raises:
        CommandError: The arguments or flags are invalid.
    """
    prefix, from_key = flags.on("prefix"), flags.on("from-key")
    if not 1 <= len(args) <= 2:
        raise bad_args("del command needs one argument as key and an optional argument as range_end")
    if prefix and from_key:
        raise bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one")
    if len(args) > 1 and (prefix or from_key):
        raise bad_args("too many arguments, only accept one argument when `--prefix` or `--from-key` is set")
    # Reject an empty prefix, and a range end without --range. Both usually come from a mistake in a script, so the
    # error messages deliberately do not suggest a command that would delete more keys.
    if prefix and not args[0]:
        raise bad_args(
            "the prefix is empty, so nothing was deleted: name a prefix, or check the variable that holds it"
        )
    if len(args) > 1 and args[1] and not flags.on("range"):
        raise bad_args(
            "del takes one key, so nothing was deleted: run it once for each key. "
            "Two keys are the bounds of a range only with --range"
        )
    key, end = resolve(args[0], args[1] if len(args) > 1 else None, prefix=prefix, from_key=from_key)
    return rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=flags.on("prev-kv"))
