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

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
LITERAL = re.compile(r"(?:^::| ::|(?<=:):)\n\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
DOCTEST = re.compile(r"^( *>>> (?:.+\n)+)", re.MULTILINE)
TABLE = re.compile(r"^(=+ [= ]+\n)((?:.+\n)+)", re.MULTILINE)
ROLE = re.compile(r":\w+:`(~?)([^`]+?)(?: <([\w.]+)>)?`")
ATTRIBUTE = re.compile(r'^    ([A-Za-z]\w*)(: [^=\n]*[^=\s]|)(?: = [^\n]*)?\n    """(.*?)"""', re.MULTILINE | re.DOTALL)
SIGNATURE_WIDTH = 80
LISTED_MEMBERS_MIN = 5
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
        return f"{label}\n\n" + re.sub(r"(?m)^(\S[^:\n]*):", item, body) + "\n\n"

    def item(match: re.Match[str]) -> str:
        link = links.get(f"recipes.errors.{match[1]}")
        return f"- [`{match[1]}`]({link}):" if link else f"- `{match[1]}`:"

    def role(match: re.Match[str]) -> str:
        shown = match[2].rpartition(".")[2] if match[1] else match[2]
        link = links.get(match[3] or match[2])
        return f"[`{shown}`]({link})" if link else f"`{shown}`"

    text = TABLE.sub(_from_rst_table, inspect.cleandoc(docstring) + "\n").replace("``", "`")
    for pattern, replacement in ((SECTION, section), (LITERAL, code), (DOCTEST, code), (ROLE, role)):
        text = pattern.sub(replacement, text)
    return re.sub(r"\n{3,}", "\n\n", escaped(text)).strip()


def signature(name: str, function: object) -> str:
    """Return the declaration of a function or class, without ``self``; defaults that are objects show as ``...``."""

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
            shown = renamed.get(each.name, each.name)
            parameters.append(each.replace(name=shown, annotation=written(each.annotation), default=default))
    returns = found.empty if inspect.isclass(function) else written(found.return_annotation)
    keyword = "class" if inspect.isclass(function) else "async def" if inspect.iscoroutinefunction(function) else "def"
    call = f"{keyword} {name}{found.replace(parameters=parameters, return_annotation=returns)}"
    if len(call) <= SIGNATURE_WIDTH or not parameters:
        return call
    lines = [str(each) for each in parameters]
    kinds = [each.kind for each in parameters]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        lines.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    if inspect.Parameter.POSITIONAL_ONLY in kinds:
        lines.insert(kinds.count(inspect.Parameter.POSITIONAL_ONLY), "/")
    end = str(inspect.Signature(return_annotation=returns)).removeprefix("(")
    return "\n".join([f"{keyword} {name}(", *(f"    {line}," for line in lines), end])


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


def members(kind: type, described: Container[str]) -> dict[str, tuple[str, str]]:
    """Return the declaration and docstring of each public member, by name.

    A base that is ``described`` keeps its members, unless it is generic: then their types depend on the subclass.
    """
    generic = _type_arguments(kind)
    bases = [base for base in kind.__mro__[1:] if full_name(base) in described and base not in generic]
    elsewhere = {above for base in bases for above in base.__mro__}
    own = [base for base in kind.__mro__ if base not in elsewhere and base.__module__.startswith(("recipes", "kvs"))]
    found = {}
    for base in own:
        for name, annotation, text in ATTRIBUTE.findall(_source(base)):
            found.setdefault(name, (f"attribute {name}{annotation}" if annotation else "", text))
    for name in dict.fromkeys(name for base in own for name in vars(base)):
        value = getattr(kind, name, None)
        if name.startswith("_") or name in HIDDEN or f"{kind.__name__}.{name}" in ALIASED_METHODS:
            continue
        if isinstance(value, property):
            returns = getattr(value.fget, "__annotations__", {}).get("return")
            declaration = f"property {name}: {returns}" if returns else f"property {name}"
        elif inspect.isfunction(value) or inspect.ismethod(value):
            wrapper = type(inspect.getattr_static(kind, name))
            decorator = f"@{wrapper.__name__}\n" if wrapper in (classmethod, staticmethod) else ""
            declaration = decorator + signature(name, value)
        else:
            continue
        for types in generic.values():
            for variable, concrete in types.items():
                declaration = re.sub(rf"\b{variable}\b", concrete, declaration)
        found[name] = declaration, inspect.getdoc(value) or ""
    return found


@cache
def _source(kind: type) -> str:
    """Return a class's source without its docstring. Only the source has the docstrings of attributes."""
    found = re.search(rf"(?ms)^class {kind.__name__}\b.*?(?=^\w|\Z)", inspect.getsource(inspect.getmodule(kind)))
    return re.sub(r'(?s)(?<=:\n)    """.*?"""', "", found[0], count=1) if found else ""


def link_to(value: type, links: Mapping[str, str]) -> str:
    """Return the link to a class or function."""
    return f"[`{value.__name__}`]({links[full_name(value)]})"


def summary(value: type, links: Mapping[str, str]) -> str:
    """Return a list item with the link to a class or function, and the first paragraph of its docstring."""
    first = inspect.cleandoc(value.__doc__ or "").partition("\n\n")[0].removesuffix(" ::")
    return f"- {link_to(value, links)}: {' '.join(markdown(first, links).split())}"


def describe(names: list[str], links: Mapping[str, str]) -> Iterator[str]:
    """Yield the paragraphs about modules, classes and functions.

    A module that comes first introduces the section. Another one has no heading to stand under, so its text, without
    the summary line, joins that of the class after it.
    """
    notes = ""
    for position, value in enumerate(map(pkgutil.resolve_name, expand(names))):
        if not inspect.ismodule(value):
            yield from _entry(value, notes, links)
            notes = ""
        elif position:
            notes = markdown(value.__doc__ or "", links).partition("\n\n")[2]
        else:
            yield markdown(value.__doc__ or "", links)


def _entry(value: type, notes: str, links: Mapping[str, str]) -> Iterator[str]:
    """Yield the paragraphs about a class or function. Each member has a heading, for links and for the search."""
    yield f"### {value.__name__}"
    if isinstance(value, enum.EnumType):
        yield "**Values:** " + ", ".join(f"`{member}`" for member in value.__members__) + "."
    elif _has_signature(value):
        yield f"```py\n{signature(value.__name__, value)}\n```"
    yield markdown(value.__doc__ or "", links)
    if notes:
        yield f"**Notes:**\n\n{notes}"
    if not inspect.isclass(value):
        return
    own = members(value, links)
    if bases := [base for base in value.__bases__ if _is_worth_naming(base, links)]:
        yield "**Bases:** " + markdown(", ".join(f":class:`~{full_name(base)}`" for base in bases), links)
    inherited = {
        member: links[f"{full_name(base)}.{member}"]
        for base in reversed(value.__mro__[1:])
        if full_name(base) in links
        for member in members(base, links)
        if member not in own
    }
    if inherited:
        yield "**Inherited:** " + ", ".join(f"[`{member}`]({link})" for member, link in inherited.items())
    if len(own) >= LISTED_MEMBERS_MIN:
        yield "**Members:** " + ", ".join(f"[`{member}`]({links[f'{full_name(value)}.{member}']})" for member in own)
    for member, (declaration, text) in own.items():
        yield f"#### {value.__name__}.{member}"
        yield declaration and f"```py\n{declaration}\n```"
        yield markdown(text, links)


def _has_signature(value: type) -> bool:
    """Return whether programs call it. The constructors of handles and results are internal."""
    if inspect.isfunction(value) or dataclasses.is_dataclass(value) or hasattr(value, "_fields"):
        return True
    return "Args:" in (value.__doc__ or "") or value.__name__ in CONSTRUCTED


def _is_worth_naming(base: type, links: Mapping[str, str]) -> bool:
    return full_name(base) in links or (base.__module__ == "builtins" and base is not object)
