"""``member add``, ``remove``, ``update``, ``list`` and ``promote``, and ``cluster resize``."""

from __future__ import annotations

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.healing_pb2 import ReportRequest, ReportResponse, ResizeRequest
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.flags import linearizable
from recipes.ctl.core.gotext import parse_int
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.rows import MEMBER_HEADER, member_rows
from recipes.ctl.core.printers.table import TablePrinter
from recipes.ctl.core.transport import CallError

REPORT_TIMEOUT_SECONDS = 0.5
"""Timeout for fetching the cluster's report after a failed call."""


def list_members(invocation: Invocation) -> None:
    """Print the members."""
    request = rpc_pb2.MemberListRequest(linearizable=linearizable(invocation.flags))
    try:
        response = invocation.client().call(
            "Cluster/MemberList", request, rpc_pb2.MemberListResponse, invocation.timeout
        )
    except CallError as error:
        _print_waiting(invocation, _fetch_report(invocation, REPORT_TIMEOUT_SECONDS))
        raise CommandError(EXIT_ERROR, str(error)) from None
    _print_members(invocation, response)


def add(invocation: Invocation) -> None:
    """Add a member, and print how to start it."""
    if not invocation.words:
        raise bad_args("member name not provided")
    if len(invocation.words) > 1:
        text = "too many arguments"
        if any("=" not in word and word.startswith("http") for word in invocation.words):
            text += f", did you mean --peer-urls={invocation.words[1]}"
        raise bad_args(text)
    urls = invocation.flags.text("peer-urls")
    if not urls:
        raise bad_args("member peer urls not provided")
    request = rpc_pb2.MemberAddRequest(peerURLs=urls.split(","), isLearner=invocation.flags.on("learner"))
    response = invocation.call("Cluster/MemberAdd", request, rpc_pb2.MemberAddResponse)
    printer = invocation.printer()
    printer.member_add(response)
    if printer.name != "simple":
        return
    cluster = [
        f"{invocation.words[0] if member.ID == response.member.ID else member.name}={url}"
        for member in response.members
        for url in member.peerURLs
    ]
    invocation.line("")
    invocation.line(f'ETCD_NAME="{invocation.words[0]}"')
    invocation.line(f'ETCD_INITIAL_CLUSTER="{",".join(cluster)}"')
    invocation.line(f'ETCD_INITIAL_ADVERTISE_PEER_URLS="{urls}"')
    invocation.line('ETCD_INITIAL_CLUSTER_STATE="existing"')


def remove(invocation: Invocation) -> None:
    """Remove a member."""
    member_id = _member_id(invocation)
    request = rpc_pb2.MemberRemoveRequest(ID=member_id)
    response = invocation.call("Cluster/MemberRemove", request, rpc_pb2.MemberRemoveResponse)
    invocation.printer().member_change(f"Member {member_id:16x} removed from", response)


def update(invocation: Invocation) -> None:
    """Change a member's peer addresses."""
    member_id = _member_id(invocation)
    urls = invocation.flags.text("peer-urls")
    if not urls:
        raise bad_args("member peer urls not provided")
    request = rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=urls.split(","))
    response = invocation.call("Cluster/MemberUpdate", request, rpc_pb2.MemberUpdateResponse)
    invocation.printer().member_change(f"Member {member_id:16x} updated in", response)


def promote(invocation: Invocation) -> None:
    """Promote a learner to a voting member."""
    member_id = _member_id(invocation)
    request = rpc_pb2.MemberPromoteRequest(ID=member_id)
    response = invocation.call("Cluster/MemberPromote", request, rpc_pb2.MemberPromoteResponse)
    invocation.printer().member_change(f"Member {member_id:16x} promoted in", response)


def _member_id(invocation: Invocation) -> int:
    invocation.expect_words(1, "member ID is not provided")
    try:
        return parse_int(invocation.words[0], 16, unsigned=True)
    except ValueError as error:
        raise bad_args(f"bad member ID arg ({error}), expecting ID in Hex") from None


def resize(invocation: Invocation) -> None:
    """Set the number of voters, and print what the cluster is waiting for."""
    words = invocation.words
    if len(words) != 1 or not words[0].isdecimal() or len(words[0]) > 3:
        raise bad_args("cluster resize needs the number of voters, such as 3 or 5")
    request = ResizeRequest(size=int(words[0]))
    try:
        report = invocation.client().call("/kvserverpb.Healing/Resize", request, ReportResponse, invocation.timeout)
    except CallError as error:
        if error.code == Code.UNIMPLEMENTED:
            raise CommandError(
                EXIT_ERROR, "this cluster is not self-healing; use 'member add' and 'member remove'"
            ) from None
        raise CommandError(EXIT_ERROR, error.message) from None
    invocation.line(f"Cluster size set to {report.size}")
    _print_waiting(invocation, report)


def _fetch_report(invocation: Invocation, seconds: float) -> ReportResponse:
    """Return the cluster's self-healing report. It is empty for etcd and any other server that provides none."""
    try:
        return invocation.client().call("/kvserverpb.Healing/Report", ReportRequest(), ReportResponse, seconds)
    except CallError:
        return ReportResponse()


def _print_members(invocation: Invocation, response: rpc_pb2.MemberListResponse) -> None:
    """Print the members. For a self-healing cluster, the human-readable formats add a role column."""
    printer = invocation.printer()
    report = _fetch_report(invocation, invocation.timeout) if printer.name in ("simple", "table") else ReportResponse()
    if not report.size:
        printer.member_list(response)
        return
    rows = [[*row, _role(member, report)] for row, member in zip(member_rows(response), response.members, strict=True)]
    if isinstance(printer, TablePrinter):
        printer.table([*MEMBER_HEADER, "Role"], rows)
    else:
        for row in rows:
            invocation.line(", ".join(row))
    _print_waiting(invocation, report)


def _print_waiting(invocation: Invocation, report: ReportResponse) -> None:
    """Print what the cluster is waiting for. Uses standard error, because scripts expect one line per member."""
    for reason in report.waiting:
        invocation.eprint(f"Waiting: {reason}")


def _role(member: rpc_pb2.Member, report: ReportResponse) -> str:
    role = "spare" if member.isLearner else "leader" if report.leader == member.ID else "voter"
    return (
        f"{role} (silent for {report.silent_seconds[member.ID]:.0f} s)" if member.ID in report.silent_seconds else role
    )
