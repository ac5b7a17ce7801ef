"""``defrag``."""

from __future__ import annotations

import time

from kvserver.proto import rpc_pb2
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.gotext import format_duration
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.transport import CallError
from recipes.ctl.etcdctl.endpoint import cluster_endpoints


def run(invocation: Invocation) -> None:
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
