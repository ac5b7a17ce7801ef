"""The API reference in Markdown, made from signatures and docstrings, so that a git host shows it too."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import pkgutil
import re
import textwrap
import typing
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import cache
from types import ModuleType

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
LITERAL = re.compile(r"(?:^::| ::|(?<=:):)\n\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
DOCTEST = re.compile(r"^( *>>> (?:.+\n)+)", re.MULTILINE)
TABLE = re.compile(r"^(=+ [= ]+\n)((?:.+\n)+)", re.MULTILINE)
OMITTED = re.compile(r"\s\(:mod:`recipes[\w.]+`\)|^If the cluster is unreachable, this returns (?:.+\n)+", re.MULTILINE)
"""Pointers into the source, and a rule that the conventions state."""
ROLE = re.compile(r":\w+:`(~?)([^`]+?)(?: <([\w.]+)>)?`")
ATTRIBUTE = re.compile(r'^    ([A-Za-z]\w*)(?:(?::| =) [^\n]*)?\n    """(.*?)"""', re.MULTILINE | re.DOTALL)
CONVENTIONAL = re.compile(
    r"""client:\ The\ client\.
    | name:\ The\ \w+'s\ (name|key),\ (without\ slashes|(under|relative\ to)\ the\ client's\ namespace)\.
    | timeout:\ ((Deadline|Timeout)[\w ,]*|Seconds\ to\ wait(,\ or\ None.*)?)\.(\ (Defaults\ to|None\ waits)[\w' ]+\.)?
    | ttl:\ Seconds\ until\ [^.]*\ (dies|died)\.(\ Ignored\ if\ .*)?
    | session:\ The\ session\ to\ .*
    | on_lost:\ How\ .*
    | owner:\ (A\ label|An\ informational\ name)\ stored\ in\ .*
    | who:\ The\ author\.\ Defaults\ .*
    | why:\ The\ reason\ to\ record\ in\ the\ history\.
    | ClientError:\ (a\ permanent\ error|(the|a)\ (cluster|server|request)\ (was\ )?rejected)[\w ,]*\.
    | TimeoutError:\ [\w ]+\ (within\ the\ timeout|in\ time)\.
    | OutcomeUnknownError:\ the\ (call\ timed\ out|deadline\ passed|response\ was\ lost)([,;][\w ]+\ may\ [\w ]+)?\.
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""Parameters and errors that the reference explains once, under its conventions."""
IMPLEMENTED = {"recipes.discovery.load_balancing": {"pick"}, "recipes.formats": {"prefix", "encode", "decode"}}
"""The methods of a module's protocol, which the reference does not repeat for each class that implements it."""
ALGORITHMS = {"counter", "cron", "double_barrier", "group_subscriber", "partitioner", "rate_limiter", "topic"}
PLAIN_WORDS_MAX = 10
"""An ``open`` or ``close`` with so short a docstring says no more than that of its base class."""
SIGNATURE_WIDTH = 88
CONSTRUCTED = {"AsyncChannel", "AsyncTransport", "CreateRevision", "Lease", "ModRevision", "Value", "Version"}
"""Classes that programs construct, although their docstrings list no arguments."""
HIDDEN = {"after_fork", "engine"}
ALIASED_METHODS = {"Delivery.done", "Delivery.failed"}
ALIASED_PARAMETERS = {"tries": "max_tries", "reason": "error"}
"""Released names that still work. The reference shows only the preferred ones."""


class _Verbatim(str):
    """Text that a signature shows without quotes."""

    __repr__ = str.__str__


def escaped(text: str) -> str:
    """Return text whose ``<`` and ``*`` outside code are no markup."""
    return re.sub(r"(```.*?```|`[^`]*`|\*+\w[^*]*\*+)|[<*]", lambda m: m[1] or "\\" + m[0], text, flags=re.DOTALL)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table in Markdown."""
    lines = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in [head, ["---"] * len(head), *rows]]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _from_rst_table(match: re.Match[str]) -> str:
    """Return a simple table of reStructuredText in Markdown; a line with only its last cell continues a row."""
    rule, body = match.groups()
    starts = [column.start() for column in re.finditer("=+", rule)]
    rows = [] if body.count(rule) == 2 else [[""] * len(starts)]
    for line in body.replace(rule, "").splitlines():
        cells = [line[start:end].strip() for start, end in zip(starts, [*starts[1:], None], strict=True)]
        if any(cells[:-1]):
            rows.append(cells)
        else:
            rows[-1][-1] += f" {cells[-1]}"
    return table(rows[0], rows[1:]) + "\n"


def markdown(docstring: str, links: Mapping[str, str]) -> str:
    """Return a docstring of Google's style as Markdown; ``links`` says where classes are described."""

    def code(match: re.Match[str]) -> str:
        return f"\n\n```\n{textwrap.dedent(match[1]).strip()}\n```\n\n"

    def section(match: re.Match[str]) -> str:
        body = textwrap.dedent(match[2]).strip()
        label = "**Parameters:**" if match[1] == "Args" else f"**{match[1]}:**"
        if match[1] in ("Returns", "Yields"):
            return f"{label} {body}\n\n"
        entries = [each for each in re.split(r"\n+(?=\S)", body) if not CONVENTIONAL.fullmatch(" ".join(each.split()))]
        items = [re.sub(r"^([^:\n]+):", item, each) for each in entries]
        if len(items) > 1:
            return f"{label}\n\n" + "".join(f"- {each}\n" for each in items) + "\n"
        return f"{label} {items[0]}\n\n" if items else ""

    def item(match: re.Match[str]) -> str:
        link = links.get(f"recipes.errors.{match[1]}")
        return f"[`{match[1]}`]({link}):" if link else f"`{match[1]}`:"

    def role(match: re.Match[str]) -> str:
        shown = match[2].rpartition(".")[2] if match[1] else match[2]
        link = links.get(match[3] or match[2])
        return f"[`{shown}`]({link})" if link else f"`{shown}`"

    text = TABLE.sub(_from_rst_table, inspect.cleandoc(docstring) + "\n")
    text = OMITTED.sub("", text).replace("``", "`")
    for pattern, replacement in ((SECTION, section), (LITERAL, code), (DOCTEST, code), (ROLE, role)):
        text = pattern.sub(replacement, text)
    return re.sub(r"\n{3,}", "\n\n", escaped(text)).strip()


def signature(name: str, function: object) -> str:
    """Return how to call a function or class, in the style of Python's own manual.

    Of the annotations it keeps the result's, and those that list choices. Defaults that are objects show as ``...``.
    """

    def written(annotation: object) -> object:
        text = getattr(annotation, "__forward_arg__", annotation)
        return _Verbatim(text) if isinstance(text, str) else text

    found = inspect.signature(function)
    parameters = []
    renamed = {old: new for old, new in ALIASED_PARAMETERS.items() if {old, new} <= found.parameters.keys()}
    for each in found.parameters.values():
        plain = each.default is each.empty or "<" not in repr(each.default)
        if each.name not in ("self", "cls", *renamed.values()) and not each.name.startswith("_"):
            default = each.default if plain else _Verbatim("...")
            choices = written(each.annotation) if "Literal[" in str(each.annotation) else each.empty
            parameters.append(each.replace(name=renamed.get(each.name, each.name), annotation=choices, default=default))
    is_untyped = inspect.isclass(function) or found.return_annotation in ("None", "object", None)
    returns = found.empty if is_untyped else written(found.return_annotation)
    call = f"{name}{found.replace(parameters=parameters, return_annotation=returns)}"
    return f"await {call}" if inspect.iscoroutinefunction(function) else call


def _shown(declaration: str) -> str:
    """Return a declaration as a line of code, or as a block if it is too long for one."""
    if len(declaration) <= SIGNATURE_WIDTH:
        return f"`{declaration}`"
    lines = textwrap.wrap(declaration, SIGNATURE_WIDTH, subsequent_indent="    ", break_on_hyphens=False)
    return "\n".join(["```", *lines, "```"])


def expand(names: list[str]) -> Iterator[str]:
    """Yield the names; for ``module.*``, the module and the public classes and functions that it defines."""
    for name in names:
        yield (module := name.removesuffix(".*"))
        if module != name:
            for inner, value in vars(pkgutil.resolve_name(module)).items():
                defined = (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__ == module
                if defined and not inner.startswith("_"):
                    yield f"{module}.{inner}"


def full_name(value: type) -> str:
    """Return the name under which a class or function is linked."""
    return f"{value.__module__}.{value.__qualname__}"


def _type_arguments(kind: type) -> dict[type, dict[str, str]]:
    """Return the generic bases of a class, each with the types that the class gives to its type variables."""
    found = {}
    for base in vars(kind).get("__orig_bases__", ()):
        origin = typing.get_origin(base)
        names = [
            getattr(each, "__forward_arg__", None) or getattr(each, "__name__", "") for each in typing.get_args(base)
        ]
        if variables := [each.__name__ for each in getattr(origin, "__parameters__", ())]:
            found[origin] = dict(zip(variables, names, strict=True))
    return found


class Member(typing.NamedTuple):
    """A public method, property or attribute of a class."""

    declaration: str
    docstring: str
    is_method: bool


def members(kind: type, described: Container[str]) -> dict[str, Member]:
    """Return the public members by name.

    A base that is ``described`` keeps its members, unless it is generic: then their types depend on the subclass.
    """
    generic = _type_arguments(kind)
    bases = [base for base in kind.__mro__[1:] if full_name(base) in described and base not in generic]
    elsewhere = {above for base in bases for above in base.__mro__}
    own = [base for base in kind.__mro__ if base not in elsewhere and base.__module__.startswith(("recipes", "kvs"))]
    hidden = HIDDEN if typing.Protocol in kind.__bases__ else HIDDEN | IMPLEMENTED.get(kind.__module__, set())
    found = {}
    for base in own:
        for name, text in ATTRIBUTE.findall(_source(base)):
            found.setdefault(name, Member(name, text, is_method=False))
    for name in dict.fromkeys(name for base in own for name in vars(base)):
        value = getattr(kind, name, None)
        if name.startswith("_") or name in hidden or f"{kind.__name__}.{name}" in ALIASED_METHODS:
            continue
        if name in ("open", "close") and bases and len((value.__doc__ or "").split()) <= PLAIN_WORDS_MAX:
            continue
        if isinstance(value, property):
            found[name] = Member(name, inspect.getdoc(value) or "", is_method=False)
        elif inspect.isfunction(value) or inspect.ismethod(value):
            is_on_class = isinstance(inspect.getattr_static(kind, name), classmethod | staticmethod)
            declaration = signature(f"{kind.__name__}.{name}" if is_on_class else name, value)
            for types in generic.values():
                for variable, concrete in types.items():
                    declaration = re.sub(rf"\b{variable}\b", concrete, declaration)
            found[name] = Member(declaration, inspect.getdoc(value) or "", is_method=True)
    return found


@cache
def _source(kind: type) -> str:
    """Return a class's source without its docstring. Only the source has the docstrings of attributes."""
    found = re.search(rf"(?ms)^class {kind.__name__}\b.*?(?=^\w|\Z)", inspect.getsource(inspect.getmodule(kind)))
    return re.sub(r'(?s)(?<=:\n)    """.*?"""', "", found[0], count=1) if found else ""


def link_to(value: type, links: Mapping[str, str]) -> str:
    """Return the link to a class or function."""
    return f"[`{value.__name__}`]({links[full_name(value)]})"


def describe(names: list[str], links: Mapping[str, str]) -> Iterator[str]:
    """Yield the paragraphs about modules, classes and functions.

    A module that comes first introduces the section. Another one has no heading to stand under, so its text, without
    the summary line, joins that of the class after it.
    """
    notes = ""
    explained: dict[str, str] = {}
    for position, value in enumerate(map(pkgutil.resolve_name, expand(names))):
        if not inspect.ismodule(value):
            yield from _entry(value, notes, links, explained)
            notes = ""
        elif position:
            notes = _module_text(value, links).partition("\n\n")[2]
        else:
            yield _module_text(value, links)


def _module_text(module: ModuleType, links: Mapping[str, str]) -> str:
    """Return a module's docstring, or only its summary and key layout if the rest is about its algorithm."""
    summary, *rest = markdown(module.__doc__ or "", links).split("\n\n")
    if module.__name__.rpartition(".")[2] in ALGORITHMS:
        rest = [paragraph for paragraph in rest if paragraph.startswith(("Keys", "- ", "|"))]
    elif hasattr(module, "__path__"):  # a package's list is that of its files
        rest = [paragraph for paragraph in rest if not paragraph.startswith("- ")]
    return "\n\n".join([summary, *rest])


def _entry(value: type, notes: str, links: Mapping[str, str], explained: dict[str, str]) -> Iterator[str]:
    """Yield the paragraphs about a class or function. Each method has a heading, for links and for the search.

    ``explained`` has a link for each docstring of a method so far, so that one that is shared is printed once.
    """
    yield f"### {value.__name__}"
    if _has_signature(value):
        yield _shown(signature(value.__name__, value))
    yield markdown(value.__doc__ or "", links)
    yield notes
    if not inspect.isclass(value):
        return
    if bases := [base for base in value.__bases__ if _is_worth_naming(base, links)]:
        yield "**Bases:** " + markdown(", ".join(f":class:`~{full_name(base)}`" for base in bases), links)
    own = members(value, links)
    if isinstance(value, enum.EnumType) and not own.keys() >= value.__members__.keys():
        yield "**Values:** " + ", ".join(f"`{member}`" for member in value.__members__) + "."
    fields = [
        f"- `{each.declaration}`: {markdown(each.docstring, links)}" for each in own.values() if not each.is_method
    ]
    yield "\n".join(textwrap.indent(field, "  ").lstrip() for field in fields)
    for name, member in own.items():
        if not member.is_method:
            continue
        title = f"{value.__name__}.{name}"
        yield f"#### {title}"
        yield _shown(member.declaration)
        yield explained.get(member.docstring) or markdown(member.docstring, links)
        explained.setdefault(member.docstring, f"As [`{title}`]({links[f'{full_name(value)}.{name}']}).")


def _has_signature(value: type) -> bool:
    """Return whether it tells more than the docstring. The constructors of handles and results are internal."""
    text = value.__doc__ or ""
    if inspect.isfunction(value) or "Args:" in text or value.__name__ in CONSTRUCTED:
        return True
    if not dataclasses.is_dataclass(value) and not hasattr(value, "_fields"):
        return False
    has_defaults = any(each.default is not each.empty for each in inspect.signature(value).parameters.values())
    return has_defaults or "Attributes:" not in text


def _is_worth_naming(base: type, links: Mapping[str, str]) -> bool:
    return full_name(base) in links or (base.__module__ == "builtins" and base is not object)
