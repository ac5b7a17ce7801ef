"""Finds the while loops whose backward jump this interpreter leaves outside their try or with block."""

import ast
import dis
from collections.abc import Iterator
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import CodeType


def unprotected_loops(source: str) -> set[int]:
    """Return the loops' line numbers. Coroutines are exempt, because asyncio turns an interrupt into a cancellation."""
    tree = ast.parse(source)
    blocks = [node for node in ast.walk(tree) if _handles_interrupts(node)]
    enclosed = (node for block in blocks for statement in block.body for node in ast.walk(statement))
    lines = {node.lineno for node in enclosed if isinstance(node, ast.While)}
    if not lines:
        return set()
    return lines.intersection(_unprotected_jumps(compile(tree, "<source>", "exec")))


def _handles_interrupts(node: ast.AST) -> bool:
    if not isinstance(node, ast.Try):
        return isinstance(node, ast.With)
    caught = " ".join(ast.unparse(handler.type) if handler.type else "BaseException" for handler in node.handlers)
    return bool(node.finalbody) or any(name in caught for name in ("BaseException", "Interrupt", "SystemExit"))


def _unprotected_jumps(code: CodeType) -> Iterator[int]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _unprotected_jumps(constant)
    if code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR):
        return
    bytecode = dis.Bytecode(code)
    covered = {offset for entry in bytecode.exception_entries for offset in range(entry.start, entry.end)}
    for one in bytecode:
        if one.opname == "JUMP_BACKWARD" and one.argval in covered and one.offset not in covered:
            yield one.positions.lineno
