"""The index of messages: the warnings and errors of the server, the library and ``kvctl``, each with its fix.

The texts are read from the source. The fixes are in ``docs/reference/_fixes.yml``, which names a message by its first
words. ``make pages`` joins the two into ``docs/reference/messages.md``.

A fix is required for every log line of level warning or above, every protocol error, every exception class of the
library, and every text passed to an exception that users see. Usage errors are exempt, because they state their own
fix. So are texts built outside the call, although they may have a fix too.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from kvserver.security.handshake_errors import _DESCRIPTIONS
from recipes import errors

ROOT = Path(__file__).resolve().parents[2]
FIXES = ROOT / "docs" / "reference" / "_fixes.yml"
PLACEHOLDER = "…"
"""Stands for each part of a message that varies."""
EXCEPTIONS = [
    name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, errors.RecipeError)
]
LOGGED = re.compile(
    r"((self\.)?_?log(ger)?|for_recipe\(.*\))\.(warning|error|critical|exception|log)"
    r"|self\._(note|log_rejection)|.*\b_?(warn(_once)?|eprint)"
)
SHOWN = re.compile(
    r"(errors\.)?((Kv|Grpc|Startup|Listen|MemberRemoved|DataDir|Database|Wal|Snapshot|StorageFailed|Refused"
    rf"|CertificateRejected|Unreachable|Command|Call)Error|{'|'.join(EXCEPTIONS)})"
)
COMPOSED = {"self._log_change": "member … {}", "call_listener": "{} … failed", "call_listeners": "{} … failed"}
"""Functions that log their first argument as part of a longer message."""
EXEMPT_ARGUMENTS = {"EXIT_BAD_ARGS", "EXIT_BAD_FEATURE", "EXIT_INVALID_INPUT", "logging.INFO", "logging.DEBUG"}
INFORMATIONAL = (
    "restored …",
    "mirrored …",
    "Unknown help",
    "Invalid command",
    "These are the first",
    "There are more jobs",
    '{"level"',
)
"""What ``kvctl`` writes to stderr although nothing has failed."""
FIXED_WORDS_MIN = 2
"""A text with fewer words only wraps another message."""
SHOWN_WORDS_MIN = 3
"""The index shows a message up to the end of the first clause by which it has so many fixed words."""
FAMILIES = ("…: corrupt: ", "…: truncated: ", "…: expected ")
"""The index shows the messages that begin with one of these as one line. They differ only in internal detail."""


def text_of(node: ast.expr) -> str:
    """Return the text of an expression, with a placeholder for each part that varies."""
    match node:
        case ast.Constant(value=str(text)):
            return re.sub(r"%[\d.]*[a-z]", PLACEHOLDER, text)
        case ast.JoinedStr(values=parts):
            return "".join(map(text_of, parts))
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return text_of(left) + text_of(right)
    return PLACEHOLDER


def normalized(text: str) -> str:
    """Return a message on one line and with adjacent placeholders merged."""
    return " ".join(re.sub(f"{PLACEHOLDER}+", PLACEHOLDER, text).split())


def _fixed_words(text: str) -> int:
    return len(re.findall(r"[A-Za-z]{2,}", text))


def _reported(node: ast.AST) -> Iterator[str]:
    """Yield the texts that a node logs or raises."""
    match node:
        case ast.Call(func=function, args=arguments):
            name = ast.unparse(function)
            is_report = name in COMPOSED or LOGGED.fullmatch(name) or SHOWN.fullmatch(name)
            if is_report and EXEMPT_ARGUMENTS.isdisjoint(map(ast.unparse, arguments)):
                texts = [text_of(argument) for argument in arguments]
                # The arguments of a CommandError are an exit code and then the lines of one message.
                if name == "CommandError":
                    texts = [" ".join(texts[1:])]
                yield from [COMPOSED[name].format(texts[0])] if name in COMPOSED else texts
        case ast.ClassDef(body=body):
            for statement in body:
                if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "message":
                    yield text_of(statement.value)


def _whole_texts(node: ast.AST) -> Iterator[str]:
    """Yield every string below a node, but neither docstrings nor the pieces of a longer string."""
    match node:
        case ast.Expr(value=ast.Constant()):
            pass
        case ast.Constant() | ast.JoinedStr() | ast.BinOp(op=ast.Add()):
            yield text_of(node)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _whole_texts(child)


class _Texts(NamedTuple):
    """The texts of the source.

    Attributes:
        messages: Each message that needs a fix, with the place where it is made.
        strings: Every string, which includes the messages that are built outside a call.
    """

    messages: dict[str, str]
    strings: set[str]


@cache
def _texts() -> _Texts:
    """Read the source. No syntax tree is kept: together they would add a second to every full garbage collection."""
    messages = dict.fromkeys(_DESCRIPTIONS.values(), "kvserver/security/handshake_errors.py")
    messages |= dict.fromkeys(EXCEPTIONS, "recipes/errors.py")
    strings: set[str] = set()
    for file in sorted([*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("recipes/**/*.py")]):
        module = ast.parse(file.read_text())
        strings.update(map(normalized, _whole_texts(module)))
        for node in ast.walk(module):
            for text in map(normalized, _reported(node)):
                if _fixed_words(text) >= FIXED_WORDS_MIN and not text.startswith(INFORMATIONAL):
                    messages[text] = f"{file.relative_to(ROOT)}:{node.lineno}"
    return _Texts(messages, strings)


@cache
def starting_with(start: str) -> list[str]:
    """Return the messages that ``start`` names. An exact match wins, so a message may be the start of another."""
    for texts in (_texts().messages, _texts().strings):
        if start in texts:
            return [start]
        if found := sorted(text for text in texts if text.startswith(start)):
            return found
    return []


@cache
def _sections() -> list[dict[str, Any]]:
    return yaml.safe_load(FIXES.read_text())


def _starts() -> list[str]:
    """Return the first words of every message that has a fix."""
    starts = []
    for section in _sections():
        for entry in section.get("fixes", []):
            starts += entry["messages"]
        starts += section.get("self_explanatory", [])
    return starts


def unexplained() -> list[str]:
    """Return the messages that have no fix."""
    explained = {text for start in _starts() for text in starting_with(start)}
    return [f"{place}: {text}" for text, place in _texts().messages.items() if text not in explained]


def mismatched() -> dict[str, list[str]]:
    """Return the first words that name no message, or several: a new message must not inherit another's fix."""
    return {start: starting_with(start) for start in _starts() if len(starting_with(start)) != 1}


def beginning(text: str) -> str:
    """Return the part of a message that identifies it. The rest is detail or advice, which its reader already has."""
    for family in FAMILIES:
        if text.startswith(family):
            return family + PLACEHOLDER
    for end in re.finditer(r"[:;.,] | \(", text):
        if _fixed_words(text[: end.start()].removeprefix("etcdserver: mvcc")) >= SHOWN_WORDS_MIN:
            return text[: end.start()]
    return text


def _quoted(starts: list[str]) -> list[str]:
    return list(dict.fromkeys(f"`{beginning(text)}`" for start in starts for text in starting_with(start)))


def _list_item(entry: dict[str, Any]) -> str:
    """Return the messages of an entry, one on each line, and their fix below them."""
    text = "\\\n".join([*_quoted(entry["messages"]), entry["fix"].strip()])
    return "- " + text.replace("\n", "\n  ")


def index() -> Iterator[str]:
    """Yield the paragraphs of the index of messages, without the messages that state their own fix."""
    for section in _sections():
        yield section["heading"]
        yield section.get("introduction", "").strip()
        yield from map(_list_item, section.get("fixes", []))
