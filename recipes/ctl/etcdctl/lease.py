"""``lease grant``, ``revoke``, ``timetolive``, ``list`` and ``keep-alive``."""

from __future__ import annotations

import io
import select
import sys
import time

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_BAD_CONNECTION, EXIT_ERROR, CommandError, as_command_error, bad_args
from recipes.ctl.core.gotext import parse_int
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CallError, Client

NOT_FOUND_TEXT = "etcdserver: requested lease not found"


def grant(invocation: Invocation) -> None:
    """Grant a lease."""
    invocation.expect_words(1, "lease grant command needs TTL argument")
    try:
        ttl = parse_int(invocation.words[0])
    except ValueError as error:
        raise bad_args(f"bad TTL ({error})") from None
    client = invocation.client()
    try:
        response = client.call(
            "Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest(TTL=ttl), rpc_pb2.LeaseGrantResponse, invocation.timeout
        )
    except CallError as error:
        raise CommandError(EXIT_ERROR, f"failed to grant lease ({error})") from None
    invocation.printer().lease_grant(response)


def revoke(invocation: Invocation) -> None:
    """Revoke a lease."""
    invocation.expect_words(1, "lease revoke command needs 1 argument")
    lease_id = _lease_id(invocation.words[0])
    client = invocation.client()
    try:
        response = client.call(
            "Lease/LeaseRevoke",
            rpc_pb2.LeaseRevokeRequest(ID=lease_id),
            rpc_pb2.LeaseRevokeResponse,
            invocation.timeout,
        )
    except CallError as error:
        raise CommandError(EXIT_ERROR, f"failed to revoke lease ({error})") from None
    invocation.printer().confirm(f"lease {lease_id:016x} revoked", response)


def time_to_live(invocation: Invocation) -> None:
    """Show a lease."""
    invocation.expect_words(1, "lease timetolive command needs lease ID as argument")
    keys = invocation.flags.on("keys")
    client = invocation.client()
    request = rpc_pb2.LeaseTimeToLiveRequest(ID=_lease_id(invocation.words[0]), keys=keys)
    with as_command_error(EXIT_BAD_CONNECTION, CallError):
        response = client.call("Lease/LeaseTimeToLive", request, rpc_pb2.LeaseTimeToLiveResponse, invocation.timeout)
    invocation.printer().lease_time_to_live(response, keys)


def list_leases(invocation: Invocation) -> None:
    """Show all leases."""
    client = invocation.client()
    with as_command_error(EXIT_BAD_CONNECTION, CallError):
        response = client.call(
            "Lease/LeaseLeases", rpc_pb2.LeaseLeasesRequest(), rpc_pb2.LeaseLeasesResponse, invocation.timeout
        )
    invocation.printer().leases(response)


def keep_alive(invocation: Invocation) -> None:
    """Renew a lease, once or until it expires or is revoked."""
    invocation.expect_words(1, "lease keep-alive command needs lease ID as argument")
    lease_id = _lease_id(invocation.words[0])
    once = invocation.flags.on("once")
    client = invocation.client()
    while True:
        response = renew(client, lease_id, None)
        if response.TTL <= 0:
            if once:
                raise CommandError(EXIT_BAD_CONNECTION, NOT_FOUND_TEXT)
            invocation.line(f"lease {lease_id:016x} expired or revoked.")
            return
        if once or not _is_output_stalled(invocation):
            invocation.printer().lease_keep_alive(response)
            invocation.stdout.flush()
        if once:
            return
        client.wait(lambda: False, time.monotonic() + response.TTL / 3)


def _is_output_stalled(invocation: Invocation) -> bool:
    """Return whether printing would block, and so stop the renewals."""
    if sys.platform == "win32":
        return False
    try:
        return not select.select([], [invocation.stdout], [], 0)[1]
    except io.UnsupportedOperation:
        # An in-memory stream has no file descriptor, and never blocks.
        return False


def renew(client: Client, lease_id: int, deadline: float | None) -> rpc_pb2.LeaseKeepAliveResponse:
    """Renew a lease once on a dedicated stream, retrying until the deadline.

    Raises:
        CommandError: The server rejected the renewal.
    """
    with as_command_error(EXIT_BAD_CONNECTION, CallError):
        while (message := _try_renewal(client, lease_id, deadline)) is None:
            client.backoff(deadline)
    return rpc_pb2.LeaseKeepAliveResponse.FromString(message)


def _try_renewal(client: Client, lease_id: int, deadline: float | None) -> bytes | None:
    """Attempt one renewal. Return the response, or None on a retryable error."""
    stream = client.stream("Lease/LeaseKeepAlive", deadline)
    stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id))
    try:
        message = client.receive(stream, deadline)
    except CallError as error:
        if not client.recover(error.code, error.message):
            raise
        return None
    stream.cancel()
    return message


def _lease_id(word: str) -> int:
    try:
        return parse_int(word, 16)
    except ValueError as error:
        raise bad_args(f"bad lease ID arg ({error}), expecting ID in Hex") from None
