"""``endpoint health``, ``status`` and ``hashkv``: query each endpoint separately."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence

from kvserver.errors import NO_VOTE_YET
from kvserver.proto import rpc_pb2
from kvserver.system.bounded_input import read_file
from recipes._runtime.denied_requests import IfPermitted
from recipes._runtime.environment import member_endpoints
from recipes._runtime.error_classification import NO_LEADER_TEXT
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError
from recipes.ctl.core.gotext import human_bytes
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.base import Health
from recipes.ctl.core.settings import endpoints_of
from recipes.ctl.core.transport import CallError, Client
from recipes.errors import NO_LEADER_ADVICE


def cluster_endpoints(invocation: Invocation) -> list[str]:
    """Return the endpoints to query: the configured ones, or all members' with ``--cluster``.

    Raises:
        CommandError: The member list cannot be read.
    """
    if not invocation.flags.on("cluster"):
        return endpoints_of(invocation.flags)
    try:
        members = invocation.client().call(
            "Cluster/MemberList",
            rpc_pb2.MemberListRequest(linearizable=True),
            rpc_pb2.MemberListResponse,
            invocation.timeout,
        )
    except CallError as error:
        text = f"failed to fetch endpoints from etcd cluster member list: {error}"
        raise CommandError(EXIT_ERROR, text) from None
    advertised = [url for member in members.members for url in member.clientURLs]
    return member_endpoints(advertised, endpoints_of(invocation.flags))


def health(invocation: Invocation) -> None:
    """Report which endpoints are healthy: they serve a linearizable read, have no alarm and are not awaiting a vote."""
    invocation.printer()
    healths = [
        _health(invocation, invocation.settings().blocking_client(invocation.eprint, [e]))
        for e in cluster_endpoints(invocation)
    ]
    printer = invocation.printer()
    printer.endpoint_health(healths)
    invocation.stdout.flush()
    sick = [health for health in healths if not health.healthy]
    if printer.name == "simple":
        for one in sick:
            reason = one.error if one.error == NO_VOTE_YET else f"failed to commit proposal: {one.error}"
            invocation.eprint(f"{one.endpoint} is unhealthy: {reason}")
    if sick:
        raise CommandError(EXIT_ERROR, "unhealthy cluster")


def _health(invocation: Invocation, client: Client) -> Health:
    started = time.perf_counter_ns()
    try:
        client.authenticate()
        started = time.perf_counter_ns()
        # Ignore "permission denied". Even a denied read has gone through consensus, which shows that the member is
        # healthy.
        with IfPermitted(CallError):
            client.call("KV/Range", rpc_pb2.RangeRequest(key=b"health"), rpc_pb2.RangeResponse, invocation.timeout)
        took = time.perf_counter_ns() - started
        error_text = _unhealthy_reason(client, invocation.timeout)
    except CallError as error:
        took = time.perf_counter_ns() - started
        error_text = str(error)
    except CommandError as error:
        took = time.perf_counter_ns() - started
        error_text = error.text or ""
    finally:
        client.close()
    return Health(client.endpoints[0], took, error_text)


def _unhealthy_reason(client: Client, seconds: float) -> str:
    """Return why a responsive member is unhealthy. Empty if no problem is visible to this user."""
    with IfPermitted(CallError):
        request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
        if alarms := client.call("Maintenance/Alarm", request, rpc_pb2.AlarmResponse, seconds).alarms:
            return "Active Alarm(s): " + "".join(f"{rpc_pb2.AlarmType.Name(member.alarm)} " for member in alarms)
    with IfPermitted(CallError):
        # A member that cannot vote yet counts as unhealthy. Otherwise a rolling restart that relies on this check would
        # take down a second voter.
        answer = client.call("Maintenance/Status", rpc_pb2.StatusRequest(), rpc_pb2.StatusResponse, seconds)
        if NO_VOTE_YET in answer.errors:
            return NO_VOTE_YET
    return ""


def status(invocation: Invocation) -> None:
    """Print each endpoint's status, and warn about certificates that expire soon."""
    client = invocation.client()
    answers = []
    failed = False
    for endpoint in cluster_endpoints(invocation):
        one = client.only(endpoint)
        try:
            response = one.call(
                "Maintenance/Status", rpc_pb2.StatusRequest(), rpc_pb2.StatusResponse, invocation.timeout
            )
            answers.append((endpoint, response))
        except CallError as error:
            failed = True
            invocation.eprint(f"Failed to get the status of endpoint {endpoint} ({error})")
        finally:
            one.close()
    invocation.printer().endpoint_status(answers)
    if any(NO_LEADER_TEXT in response.errors for _, response in answers):
        invocation.eprint(f"Warning: {NO_LEADER_ADVICE}")
    pages = {endpoint: _read_metrics(invocation, endpoint) for endpoint, _ in answers}
    _warn_of_certificates(invocation, pages)
    _warn_of_disks(invocation, pages)
    if answers:
        _warn_of_history(invocation, answers[0][1], pages[answers[0][0]][1])
    if failed:
        raise CommandError(EXIT_ERROR, None)


def _read_metrics(invocation: Invocation, endpoint: str) -> tuple[bytes | None, str]:
    """Return a server's certificate and metrics, where available."""
    from recipes.ctl.inventory.cert_expiry import read_metrics

    tls = invocation.client().tls
    (address,) = invocation.settings().channel_config([endpoint]).endpoints
    if tls is not None:
        # Reuse the client's TLS context for HTTP/1.1, because creating a second one would ask for the key's passphrase
        # again.
        tls.set_alpn_protocols(["http/1.1"])
    try:
        return read_metrics(address, tls, invocation.settings().dial_timeout)
    finally:
        if tls is not None:
            tls.set_alpn_protocols(["h2"])


def _warn_of_history(invocation: Invocation, status: rpc_pb2.StatusResponse, metrics: str) -> None:
    """Warn on standard error if the cluster's history is never compacted."""
    from recipes.ctl.inventory import space

    report = space.space_report(metrics)
    revision = space.overdue_revision(
        status.header.revision, status.dbSizeInUse, status.dbSizeQuota, report, raft_index=status.raftIndex
    )
    if revision:
        request = rpc_pb2.RangeRequest(key=b"health", revision=revision, count_only=True, serializable=True)
        try:
            invocation.client().call("KV/Range", request, rpc_pb2.RangeResponse, invocation.timeout)
        except CallError:
            # Return without a warning. The read fails if the revision is compacted, which shows that compaction works,
            # or if this user may not read the key.
            return
        invocation.eprint(f"Warning: {space.NEVER_COMPACTED}. {space.COMPACTION_ADVICE}")


def _warn_of_disks(invocation: Invocation, pages: Mapping[str, tuple[bytes | None, str]]) -> None:
    """Warn about each member whose disk holds less than its quota allows."""
    from recipes.ctl.inventory.space import space_report

    for endpoint, (_, metrics) in pages.items():
        report = space_report(metrics)
        if report is None or not report.is_limited_by_disk:
            continue
        if report.disk_usage >= 1:
            invocation.eprint(f"Warning: the disk of {endpoint} is full")
        else:
            size = human_bytes(report.disk_limit_bytes)
            invocation.eprint(f"Warning: the disk of {endpoint} holds only {size} of data, less than its quota")


def _warn_of_certificates(invocation: Invocation, pages: Mapping[str, tuple[bytes | None, str]]) -> None:
    """Warn about certificates that expire soon: the servers', and this client's, which no server tracks."""
    from kvserver.security.expiry import WARNING_DAYS, first_expiry, in_words
    from recipes.ctl.inventory.cert_expiry import days_left

    flags = invocation.flags
    for endpoint, page in pages.items():
        for flag, days in days_left(*page).items():
            invocation.eprint(f"Warning: a certificate in --{flag} of {endpoint} {in_words(days)}")
    if os.path.isfile(path := flags.text("cert")):
        expiry = first_expiry(read_file(path))
        if expiry is not None and (days := expiry.days_left(time.time())) < WARNING_DAYS:
            invocation.eprint(f"Warning: a certificate in --cert={path} {in_words(days)}")


def hash_kv(invocation: Invocation) -> None:
    """Print the hash of each endpoint's history."""
    client = invocation.client()
    request = rpc_pb2.HashKVRequest(revision=invocation.flags.number("rev"))
    answers = []
    failure: CallError | None = None
    for endpoint in cluster_endpoints(invocation):
        one = client.only(endpoint)
        try:
            response = one.call("Maintenance/HashKV", request, rpc_pb2.HashKVResponse, invocation.timeout)
            answers.append((endpoint, response))
        except CallError as error:
            failure = error
            invocation.eprint(f"Failed to get the hash of endpoint {endpoint} ({error})")
        finally:
            one.close()
    invocation.printer().endpoint_hash_kv(answers)
    _warn_of_hash_mismatch(invocation, answers)
    if failure is not None:
        raise CommandError(EXIT_ERROR, str(failure))


def _warn_of_hash_mismatch(invocation: Invocation, answers: Sequence[tuple[str, rpc_pb2.HashKVResponse]]) -> None:
    """Report endpoints whose hash differs from the first hash of the same revision range."""
    first: dict[tuple[int, int], tuple[str, int]] = {}
    for endpoint, answer in answers:
        if not answer.hash_revision:
            # etcd 3.5 does not report the hash's revision, so its hashes cannot be compared.
            continue
        known, value = first.setdefault((answer.compact_revision, answer.hash_revision), (endpoint, answer.hash))
        if value != answer.hash:
            invocation.eprint(
                f"{endpoint} and {known} differ at revision {answer.hash_revision}: one of them is corrupt"
            )
