"""Describes Python code without its comments, docstrings and layout, so that rewording it changes no hash."""

from __future__ import annotations

import ast
import doctest
from functools import cache

BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")
"""The fields of a syntax tree's nodes that hold statements, exception handlers or cases."""


def is_docstring(node: ast.AST) -> bool:
    """Return whether a statement is only a string. That includes the string that documents a constant."""
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def remove_docstrings(node: ast.AST) -> list[str]:
    """Remove the docstrings below a node, and return them."""
    removed = []
    for name in BLOCKS:
        if block := getattr(node, name, None):
            removed += [child.value.value for child in block if is_docstring(child)]
            block[:] = [child for child in block if not is_docstring(child)]
            for child in block:
                removed += remove_docstrings(child)
    return removed


@cache
def executable_form(name: str, source: bytes) -> bytes:
    """Return a module's syntax tree without docstrings, followed by their examples, which run as doctests."""
    tree = ast.parse(source, name)
    parser = doctest.DocTestParser()
    examples = [example for text in remove_docstrings(tree) for example in parser.get_examples(text, name)]
    return repr((ast.dump(tree), [(example.source, example.want) for example in examples])).encode()


def named_constants(source: bytes, names: set[str]) -> bytes:
    """Return a module's statements, without those constants that neither the names nor the other statements use."""
    tree = ast.parse(source)
    remove_docstrings(tree)
    used = set(names)
    kept = []
    # A constant can depend only on earlier ones, so one pass from the end finds all that are needed.
    for statement in reversed(tree.body):
        mentioned = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
        assigned = {node.id for node in mentioned if isinstance(node.ctx, ast.Store)}
        if not isinstance(statement, ast.Assign | ast.AnnAssign) or assigned & used:
            kept.append(ast.unparse(statement))
            used |= {node.id for node in mentioned}
    return "\n".join(kept).encode()
