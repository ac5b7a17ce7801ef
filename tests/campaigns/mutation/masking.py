"""Hides the syntax that Cosmic Ray's parser lacks, such as ``match``, so that the rest of a module can be mutated.

A simple statement, or the header of a compound one, is replaced with a placeholder, and therefore gets no mutants. Each
replaced line names its own index, by which it is restored after the mutation.
"""

from __future__ import annotations

import ast
import re
from contextlib import suppress

from cosmic_ray.ast import ast_nodes, get_ast
from parso.python.tree import Module

_MASKED_LINE = re.compile(r"^.*__masked_(\d+)__.*$", re.MULTILINE)


def parse_masked(module: str, source: str) -> Module:
    """Return Cosmic Ray's syntax tree of a module with placeholders.

    Raises:
        SyntaxError: A statement cannot be masked. The parser would skip it and the code around it.
    """
    lines = source.split("\n")
    while True:
        tree = get_ast("\n".join(lines))
        error = next((node for node in ast_nodes(tree) if node.type == "error_node"), None)
        if error is None:
            return tree
        line = error.start_pos[0]
        before = lines.copy()
        with suppress(SyntaxError):  # Invalid Python leaves the lines unchanged, which is reported below.
            _mask_statement(lines, line)
        if lines == before:
            raise SyntaxError(f"{module}:{line}: Cosmic Ray's parser does not support this statement")


def unmask(masked: str, source: str) -> str:
    """Restore the lines of ``source`` in a masked version of it, which may have been mutated."""
    lines = source.split("\n")
    return _MASKED_LINE.sub(lambda placeholder: lines[int(placeholder[1])], masked)


def _mask_statement(lines: list[str], line: int) -> None:
    """Mask the innermost statement around a line."""

    def mask(start: int, end: int, template: str) -> None:
        indent = " " * (len(lines[start]) - len(lines[start].lstrip()))
        lines[start:end] = [f"# __masked_{index}__" for index in range(start, end)]
        lines[start] = indent + template.format(f"__masked_{start}__")

    def start_of(case: ast.match_case) -> int:
        above_pattern = reversed(range(case.pattern.lineno))
        return next(index for index in above_pattern if lines[index].lstrip().startswith("case"))

    statements = (node for node in ast.walk(ast.parse("\n".join(lines))) if isinstance(node, ast.stmt))
    *_, statement = (node for node in statements if node.lineno <= line <= node.end_lineno)
    start = statement.lineno - 1
    if isinstance(statement, ast.Match):
        mask(start, start_of(statement.cases[0]), "with {}:")
        for case in statement.cases:
            mask(start_of(case), case.body[0].lineno - 1, "with {}:")
    elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
        mask(start, statement.body[0].lineno - 1, f"def {statement.name}({{}}):")
    elif isinstance(statement, ast.With | ast.AsyncWith):
        mask(start, statement.body[0].lineno - 1, "with {}:")
    elif not hasattr(statement, "body"):
        mask(start, statement.end_lineno, "{}")
