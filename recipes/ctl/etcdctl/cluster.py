"""Extensions for self-healing clusters: ``cluster resize``, and roles and pending actions in ``member list``."""

from __future__ import annotations

from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from kvserver.proto.healing_pb2 import ReportRequest, ReportResponse, ResizeRequest
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.printers.rows import MEMBER_HEADER, member_rows
from recipes.ctl.core.printers.table import TablePrinter
from recipes.ctl.core.transport import CallError

REPORT_TIMEOUT_SECONDS = 0.5
"""Timeout for fetching the cluster's report after a failed call."""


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
    print_waiting(invocation, report)


def fetch_report(invocation: Invocation, seconds: float) -> ReportResponse:
    """Return the cluster's self-healing report. It is empty for etcd and any other server that provides none."""
    try:
        return invocation.client().call("/kvserverpb.Healing/Report", ReportRequest(), ReportResponse, seconds)
    except CallError:
        return ReportResponse()


def print_members(invocation: Invocation, response: rpc_pb2.MemberListResponse) -> None:
    """Print the members. For a self-healing cluster, the human-readable formats add a role column."""
    printer = invocation.printer()
    report = fetch_report(invocation, invocation.timeout) if printer.name in ("simple", "table") else ReportResponse()
    if not report.size:
        printer.member_list(response)
        return
    rows = [[*row, _role(member, report)] for row, member in zip(member_rows(response), response.members, strict=True)]
    if isinstance(printer, TablePrinter):
        printer.table([*MEMBER_HEADER, "Role"], rows)
    else:
        for row in rows:
            invocation.line(", ".join(row))
    print_waiting(invocation, report)


def print_waiting(invocation: Invocation, report: ReportResponse) -> None:
    """Print what the cluster is waiting for. Uses standard error, because scripts expect one line per member."""
    for reason in report.waiting:
        invocation.eprint(f"Waiting: {reason}")


def _role(member: rpc_pb2.Member, report: ReportResponse) -> str:
    role = "spare" if member.isLearner else "leader" if report.leader == member.ID else "voter"
    return (
        f"{role} (silent for {report.silent_seconds[member.ID]:.0f} s)" if member.ID in report.silent_seconds else role
    )
