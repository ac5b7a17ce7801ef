"""The maintenance commands: ``alarm``, ``compaction``, ``defrag``, ``downgrade`` and ``move-leader``."""

from __future__ import annotations

import time

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_BAD_ARGS, EXIT_ERROR, CommandError, as_command_error, bad_args
from recipes.ctl.core.gotext import format_duration, parse_int
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CallError
from recipes.ctl.etcdctl.endpoint import cluster_endpoints


def list_alarms(invocation: Invocation) -> None:
    """Print the active alarms."""
    invocation.expect_words(0, "alarm list command accepts no arguments")
    invocation.printer().alarm(_alarm(invocation, rpc_pb2.AlarmRequest()))


def disarm_alarms(invocation: Invocation) -> None:
    """Disarm all alarms and print them."""
    invocation.expect_words(0, "alarm disarm command accepts no arguments")
    raised = _alarm(invocation, rpc_pb2.AlarmRequest())
    cleared = rpc_pb2.AlarmResponse(header=raised.header)
    for member in raised.alarms:
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.DEACTIVATE, memberID=member.memberID, alarm=member.alarm
        )
        cleared.alarms.extend(_alarm(invocation, request).alarms)
    invocation.printer().alarm(cleared)


def _alarm(invocation: Invocation, request: rpc_pb2.AlarmRequest) -> rpc_pb2.AlarmResponse:
    return invocation.call("Maintenance/Alarm", request, rpc_pb2.AlarmResponse)


def compact(invocation: Invocation) -> None:
    """Compact the history before a revision."""
    invocation.expect_words(1, "compaction command needs 1 argument")
    with as_command_error(EXIT_ERROR, ValueError):
        revision = parse_int(invocation.words[0])
    request = rpc_pb2.CompactionRequest(revision=revision, physical=invocation.flags.on("physical"))
    invocation.call("KV/Compact", request, rpc_pb2.CompactionResponse)
    invocation.line(f"compacted revision {revision}")


def defragment(invocation: Invocation) -> None:
    """Defragment each endpoint to reclaim unused space."""
    directory = invocation.flags.text("data-dir")
    if directory:
        reason = "only running members can be defragmented: omit --data-dir"
        invocation.eprint(f"Failed to defragment etcd data[{directory}] ({reason})")
        raise CommandError(EXIT_ERROR, None)
    client = invocation.client()
    failed = False
    for endpoint in cluster_endpoints(invocation):
        one = client.only(endpoint)
        started = time.perf_counter_ns()
        try:
            one.call(
                "Maintenance/Defragment",
                rpc_pb2.DefragmentRequest(),
                rpc_pb2.DefragmentResponse,
                invocation.timeout,
            )
            took = format_duration(time.perf_counter_ns() - started)
            invocation.line(f"Finished defragmenting etcd member[{endpoint}]. took {took}")
        except CallError as error:
            failed = True
            took = format_duration(time.perf_counter_ns() - started)
            invocation.eprint(f"Failed to defragment etcd member[{endpoint}]. took {took}. ({error})")
        finally:
            one.close()
    if failed:
        raise CommandError(EXIT_ERROR, None)


def validate_downgrade(invocation: Invocation) -> None:
    """Check whether the cluster can be downgraded to a version."""
    _downgrade(invocation, rpc_pb2.DowngradeRequest.VALIDATE, _target(invocation))


def enable_downgrade(invocation: Invocation) -> None:
    """Start a downgrade to a version."""
    _downgrade(invocation, rpc_pb2.DowngradeRequest.ENABLE, _target(invocation))


def cancel_downgrade(invocation: Invocation) -> None:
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
    response = invocation.call("Maintenance/Downgrade", request, rpc_pb2.DowngradeResponse)
    text = f"Downgrade {invocation.command.name} success, cluster version {response.version}"
    invocation.printer().summary(text, response)


def move_leader(invocation: Invocation) -> None:
    """Find the leader among the endpoints and transfer its leadership."""
    invocation.expect_words(1, "move-leader command needs 1 argument")
    with as_command_error(EXIT_BAD_ARGS, ValueError):
        target = parse_int(invocation.words[0], 16, unsigned=True)
    client = invocation.client()
    for endpoint in client.endpoints:
        one = client.only(endpoint)
        try:
            status = one.call("Maintenance/Status", rpc_pb2.StatusRequest(), rpc_pb2.StatusResponse, invocation.timeout)
            if status.header.member_id != status.leader:
                continue
            request = rpc_pb2.MoveLeaderRequest(targetID=target)
            response = one.call("Maintenance/MoveLeader", request, rpc_pb2.MoveLeaderResponse, invocation.timeout)
        except CallError as error:
            raise CommandError(EXIT_ERROR, str(error)) from None
        finally:
            one.close()
        invocation.printer().summary(f"Leadership transferred from {status.leader:x} to {target:x}", response)
        return
    raise bad_args(f"no leader endpoint given at [{' '.join(client.endpoints)}]")
