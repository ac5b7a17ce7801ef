"""What the server, the library and ``kvctl`` can say in trouble, read from their source.

That is every log line from warnings up, every error of the protocol, every class of the library's errors, and every
text given to an error that people get to see. Left out are mistakes in flags and arguments, which name their own
remedy, and texts that are put together outside the call.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from kvserver.security.handshake_errors import _DESCRIPTIONS
from recipes import errors
from tests.docs.pages import ROOT

LOGGED = re.compile(
    r"(self\.)?_?log(ger)?\.(warning|error|critical|exception|log)|self\._(note|log_rejection)|.*\b_?(warn(_once)?|eprint)"
)
SHOWN = re.compile(
    r"(errors\.)?(Kv|Grpc|Startup|Listen|MemberRemoved|DataDir|Database|Wal|Snapshot|StorageFailed|Refused"
    r"|CertificateRejected|Unreachable|Command|Call|Client|Unavailable|DeadlineExceeded|OutcomeUnknown)Error"
)
NO_TROUBLE = {"EXIT_BAD_ARGS", "EXIT_BAD_FEATURE", "EXIT_INVALID_INPUT", "logging.INFO", "logging.DEBUG"}
NEWS = ("restored …", "mirrored …", "Unknown help", "Invalid command", "Warning: Keys between", '{"level"')
"""What ``kvctl`` writes to stderr without being in trouble."""
PHRASE_CHARACTERS_MIN = 9
"""A shorter quotation would match messages by chance."""


def text_of(node: ast.expr) -> str:
    """Return the text of an expression, with an ellipsis for each part that varies."""
    match node:
        case ast.Constant(value=str(text)):
            return re.sub(r"%[\d.]*[a-z]", "…", text)
        case ast.JoinedStr(values=parts):
            return "".join(map(text_of, parts))
        case ast.BinOp(left=left, right=right):
            return text_of(left) + text_of(right)
    return "…"


def _texts(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Call(func=function, args=arguments):
            name = ast.unparse(function)
            if (LOGGED.fullmatch(name) or SHOWN.fullmatch(name)) and NO_TROUBLE.isdisjoint(map(ast.unparse, arguments)):
                yield "".join(map(text_of, arguments))
        case ast.ClassDef(body=body):
            for statement in body:
                if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "message":
                    yield text_of(statement.value)


def messages() -> dict[str, str]:
    """Return each message that has at least three fixed words, with the place where it is made."""
    found = dict.fromkeys(_DESCRIPTIONS.values(), "kvserver/security/handshake_errors.py")
    for name, value in vars(errors).items():
        if isinstance(value, type) and issubclass(value, errors.RecipeError):
            found[name] = "recipes/errors.py"
    for file in sorted([*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("recipes/**/*.py")]):
        for node in ast.walk(ast.parse(file.read_text())):
            for text in _texts(node):
                if len(re.findall(r"[A-Za-z]{2,}", text)) >= 3 and not text.startswith(NEWS):
                    found[text] = f"{file.relative_to(ROOT)}:{node.lineno}"
    return found


def phrases() -> list[str]:
    """Return what the troubleshooting page quotes in the first column of its tables."""
    cells = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    return [phrase for cell in cells for phrase in re.findall(r"`(.*?)`", cell)]


def unexplained() -> list[str]:
    """Return the messages of which the page quotes nothing."""
    quoted = [phrase for phrase in phrases() if len(phrase) >= PHRASE_CHARACTERS_MIN]
    return [f"{place}: {text}" for text, place in messages().items() if not any(phrase in text for phrase in quoted)]


def outdated() -> list[str]:
    """Return what the page quotes, and no text in the source has."""
    files = [*ROOT.glob("kvserver/**/*.py"), *ROOT.glob("recipes/**/*.py")]
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_text())))
    source = "\n".join(text_of(node) for node in nodes if isinstance(node, ast.Constant | ast.JoinedStr))
    return [phrase for phrase in phrases() if phrase not in source]
