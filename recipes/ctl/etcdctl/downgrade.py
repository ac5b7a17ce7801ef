"""``downgrade``: validate, enable or cancel a downgrade to an older release."""

from __future__ import annotations

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CallError


def validate(invocation: Invocation) -> None:
    """Check whether the cluster can be downgraded to a version."""
    _downgrade(invocation, rpc_pb2.DowngradeRequest.VALIDATE, _target(invocation))


def enable(invocation: Invocation) -> None:
    """Start a downgrade to a version."""
    _downgrade(invocation, rpc_pb2.DowngradeRequest.ENABLE, _target(invocation))


def cancel(invocation: Invocation) -> None:
    """Cancel the downgrade."""
    _downgrade(invocation, rpc_pb2.DowngradeRequest.CANCEL, "")


def _target(invocation: Invocation) -> str:
    if not invocation.words:
        raise bad_args("TARGET_VERSION not provided")
    if len(invocation.words) > 1:
        raise bad_args("too many arguments")
    if not invocation.words[0]:
        raise bad_args("target version not provided")
    return invocation.words[0]


def _downgrade(
    invocation: Invocation, action: rpc_pb2.DowngradeRequest.DowngradeAction.ValueType, version: str
) -> None:
    request = rpc_pb2.DowngradeRequest(action=action, version=version)
    client = invocation.client()
    try:
        response = client.call("Maintenance/Downgrade", request, rpc_pb2.DowngradeResponse, invocation.timeout)
    except CallError as error:
        raise CommandError(EXIT_ERROR, str(error)) from None
    invocation.printer().downgrade(invocation.command.name, response)
