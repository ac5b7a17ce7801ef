"""``del``."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from kvserver.proto import rpc_pb2
from recipes._tools.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes._tools.ctl.core.flags import FlagSet
from recipes._tools.ctl.core.gotext import quote
from recipes._tools.ctl.core.invocation import Invocation
from recipes._tools.ctl.core.ranges import resolve
from recipes._tools.ctl.core.transport import CallError

GRACE_SECONDS = 2.0


def run(invocation: Invocation) -> None:
    """Delete a key or a range."""
    request = delete_request(invocation.args, invocation.flags)
    warn_and_delay(request, invocation.flags, invocation.eprint)
    client = invocation.client()
    try:
        response = client.call("KV/DeleteRange", request, rpc_pb2.DeleteRangeResponse, invocation.timeout)
    except CallError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    invocation.printer().delete(response)


def warn_and_delay(request: rpc_pb2.DeleteRangeRequest, flags: FlagSet, warn: Callable[[str], None]) -> None:
    """Warn and wait if a range is given as two keys without ``--range``, which is often a mistake."""
    if not request.range_end or flags.on("range") or flags.on("prefix") or flags.on("from-key"):
        return
    warn(
        f"Warning: deleting every key from {quote(request.key)} up to {quote(request.range_end)} in "
        f"{GRACE_SECONDS:g} s. Ctrl-C cancels; --range skips this wait."
    )
    time.sleep(GRACE_SECONDS)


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
    key, end = resolve(args[0], args[1] if len(args) > 1 else None, prefix=prefix, from_key=from_key)
    return rpc_pb2.DeleteRangeRequest(key=key, range_end=end, prev_kv=flags.on("prev-kv"))
