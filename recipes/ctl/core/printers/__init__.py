"""Output formats: one module each, imported lazily.

Start with ``base.py``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from recipes.ctl.core.printers.base import Printer


def make_printer(name: str, stdout: BinaryIO, *, hex_output: bool) -> Printer | None:
    """Return the printer for a format, or None if the format is unknown."""
    if name == "simple":
        from recipes.ctl.core.printers.simple import SimplePrinter

        return SimplePrinter(stdout, hex_output)
    if name == "json":
        from recipes.ctl.core.printers.gojson import JsonPrinter

        return JsonPrinter(stdout, hex_output)
    if name == "fields":
        from recipes.ctl.core.printers.fields import FieldsPrinter

        return FieldsPrinter(stdout, hex_output)
    if name == "table":
        from recipes.ctl.core.printers.table import TablePrinter

        return TablePrinter(stdout, hex_output)
    if name == "protobuf":
        from recipes.ctl.core.printers.protobuf import ProtobufPrinter

        return ProtobufPrinter(stdout, hex_output)
    return None
