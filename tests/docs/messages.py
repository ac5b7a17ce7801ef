"""The warnings and errors of the server, the library and ``kvctl``, read from their source.

The troubleshooting page must quote every log line of level warning or above, every protocol error, every exception
class of the library, and every text passed to an exception that users see. Usage errors are exempt, because they state
their own fix. So are texts built outside the call, although the page may quote those too.

A quotation is a whole message, with a ``<placeholder>`` for each part that varies. Placeholder names are free.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache

from kvserver.security.handshake_errors import _DESCRIPTIONS
from recipes import errors
from tests.docs.pages import ROOT

EXCEPTIONS = [
    name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, errors.RecipeError)
]
LOGGED = re.compile(
    r"(self\.)?_?log(ger)?\.(warning|error|critical|exception|log)|self\._(note|log_rejection)|.*\b_?(warn(_once)?|eprint)"
)
SHOWN = re.compile(
    r"(errors\.)?((Kv|Grpc|Startup|Listen|MemberRemoved|DataDir|Database|Wal|Snapshot|StorageFailed|Refused"
    rf"|CertificateRejected|Unreachable|Command|Call)Error|{'|'.join(EXCEPTIONS)})"
)
COMPOSED = {"self._log_change": "member <id> {}", "call_listener": "{} failed"}
"""Functions that log their first argument as part of a longer message."""
EXEMPT_ARGUMENTS = {"EXIT_BAD_ARGS", "EXIT_BAD_FEATURE", "EXIT_INVALID_INPUT", "logging.INFO", "logging.DEBUG"}
INFORMATIONAL = ("restored <", "mirrored <", "Unknown help", "Invalid command", "Warning: Keys between", '{"level"')
"""What ``kvctl`` writes to stderr although nothing has failed."""
FIXED_WORDS_MIN = 2
"""A text with fewer words only wraps another message."""


def text_of(node: ast.expr) -> str:
    """Return the text of an expression, with a placeholder for each part that varies."""
    match node:
        case ast.Constant(value=str(text)):
            return re.sub(r"%[\d.]*[a-z]", "<value>", text)
        case ast.JoinedStr(values=parts):
            return "".join(map(text_of, parts))
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return text_of(left) + text_of(right)
    return "<value>"


def normalized(text: str) -> str:
    """Return a message on one line and without the names of its placeholders, for comparison."""
    return " ".join(re.sub(r"(<[\w -]+>)+", "<>", text).split())


def _reported(node: ast.AST) -> Iterator[str]:
    """Yield the texts that a node logs or raises."""
    match node:
        case ast.Call(func=function, args=arguments):
            name = ast.unparse(function)
            is_report = name in COMPOSED or LOGGED.fullmatch(name) or SHOWN.fullmatch(name)
            if is_report and EXEMPT_ARGUMENTS.isdisjoint(map(ast.unparse, arguments)):
                texts = [text_of(argument) for argument in arguments]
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


@cache
def _modules() -> dict[str, ast.Module]:
    files = sorted([*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("recipes/**/*.py")])
    return {str(file.relative_to(ROOT)): ast.parse(file.read_text()) for file in files}


@cache
def messages() -> dict[str, str]:
    """Return each message that the page must quote, with the place where it is made."""
    found = dict.fromkeys(_DESCRIPTIONS.values(), "kvserver/security/handshake_errors.py")
    found |= dict.fromkeys(EXCEPTIONS, "recipes/errors.py")
    for file, module in _modules().items():
        for node in ast.walk(module):
            for text in _reported(node):
                words = re.findall(r"[A-Za-z]{2,}", normalized(text))
                if len(words) >= FIXED_WORDS_MIN and not text.startswith(INFORMATIONAL):
                    found[text] = f"{file}:{node.lineno}"
    return found


def quotations() -> list[str]:
    """Return the messages on the page: the lines of a list item that consist of one code span."""
    return re.findall(r"^[- ] `([^`]+)`\\?$", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)


def unexplained() -> list[str]:
    """Return the messages that the page does not quote in full."""
    quoted = set(map(normalized, quotations()))
    return [f"{place}: {text}" for text, place in messages().items() if normalized(text) not in quoted]


def outdated() -> list[str]:
    """Return the quotations that are not a whole message of the source."""
    source = {normalized(text) for module in _modules().values() for text in _whole_texts(module)}
    source |= set(map(normalized, messages()))
    return [text for text in quotations() if normalized(text) not in source]
