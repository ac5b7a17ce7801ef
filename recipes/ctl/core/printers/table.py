"""``-w table``: box-drawn tables for members, endpoints, snapshots and recipes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvserver.proto import rpc_pb2
from kvserver.system.textfile import readable
from recipes.ctl.core.printers import rows
from recipes.ctl.core.printers.base import FileHash, FileStatus, Hashes, Health, Printer, Statuses


class TablePrinter(Printer):
    """The table format."""

    name = "table"

    def table(self, header: list[str], lines: rows.Rows) -> None:
        """Draw a table, with unprintable characters escaped."""
        lines = [list(map(readable, line)) for line in lines]
        titles = [title.upper() for title in header]
        widths = [max(map(len, column)) for column in zip(titles, *lines, strict=True)]

        def rule(left: str, between: str, right: str) -> None:
            self.write(left + between.join("─" * (width + 2) for width in widths) + right)

        def row(cells: Iterable[str]) -> None:
            self.write("│" + "│".join(f" {cell} " for cell in cells) + "│")

        rule("┌", "┬", "┐")
        row(f"{title:^{width}}" for title, width in zip(titles, widths, strict=True))
        if lines:
            rule("├", "┼", "┤")
        for line in lines:
            row(cell.rjust(width) for cell, width in zip(line, widths, strict=True))
        rule("└", "┴", "┘")

    def member_list(self, response: rpc_pb2.MemberListResponse) -> None:
        self.table(rows.MEMBER_HEADER, rows.member_rows(response))

    def endpoint_health(self, healths: Sequence[Health]) -> None:
        self.table(rows.HEALTH_HEADER, rows.health_rows(healths))

    def endpoint_status(self, statuses: Statuses) -> None:
        self.table(rows.STATUS_HEADER, rows.status_rows(statuses))

    def endpoint_hash_kv(self, hashes: Hashes) -> None:
        self.table(rows.HASH_HEADER, rows.hash_rows(hashes))

    def file_status(self, status: FileStatus) -> None:
        self.table(rows.FILE_STATUS_HEADER, [rows.file_status_row(status)])

    def file_hash(self, hashed: FileHash) -> None:
        self.table(rows.FILE_HASH_HEADER, [list(map(str, hashed))])
