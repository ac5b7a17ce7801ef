"""The API reference in Markdown, made from signatures and docstrings, so that a git host shows it too."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
LITERAL = re.compile(r"(?:^::|(?<=:):)\n\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
DOCTEST = re.compile(r"^( *>>> (?:.+\n)+)", re.MULTILINE)
TABLE = re.compile(r"^(=+ [= ]+\n)((?:.+\n)+)", re.MULTILINE)
ROLE = re.compile(r":\w+:`(~?)([^`]+?)(?: <([\w.]+)>)?`")
HIDDEN = {"after_fork"}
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
        if match[1] in ("Returns", "Yields"):
            return f"{match[1]}: {body}\n\n"
        return f"{match[1]}:\n\n" + re.sub(r"(?m)^(\S[^:\n]*):", r"- `\1`:", body) + "\n\n"

    def role(match: re.Match[str]) -> str:
        shown = match[2].rpartition(".")[2] if match[1] else match[2]
        link = links.get(match[3] or match[2])
        return f"[`{shown}`]({link})" if link else f"`{shown}`"

    text = TABLE.sub(_from_rst_table, inspect.cleandoc(docstring) + "\n").replace("``", "`")
    for pattern, replacement in ((SECTION, section), (LITERAL, code), (DOCTEST, code), (ROLE, role)):
        text = pattern.sub(replacement, text)
    return re.sub(r"\n{3,}", "\n\n", escaped(text)).strip()


def signature(name: str, function: object) -> str:
    """Return how a function or class is called, without ``self``; defaults that are objects show as ``...``."""

    def written(annotation: object) -> object:
        text = getattr(annotation, "__forward_arg__", annotation)
        return _Verbatim(text) if isinstance(text, str) else text

    found = inspect.signature(function)
    parameters = []
    renamed = {old: new for old, new in ALIASED_PARAMETERS.items() if {old, new} <= found.parameters.keys()}
    for each in found.parameters.values():
        plain = each.default is each.empty or "<" not in repr(each.default)
        if each.name not in ("self", "cls", *renamed.values()):
            default = each.default if plain else _Verbatim("...")
            shown = renamed.get(each.name, each.name)
            parameters.append(each.replace(name=shown, annotation=written(each.annotation), default=default))
    returns = found.empty if inspect.isclass(function) else written(found.return_annotation)
    call = f"{name}{found.replace(parameters=parameters, return_annotation=returns)}"
    return f"async {call}" if inspect.iscoroutinefunction(function) else call


def expand(names: list[str]) -> Iterator[str]:
    """Yield the names; for ``module.*``, the module and the public classes and functions that it defines."""
    for name in names:
        yield (module := name.removesuffix(".*"))
        if module != name:
            for inner, value in vars(pkgutil.resolve_name(module)).items():
                defined = (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__ == module
                if defined and not inner.startswith("_"):
                    yield f"{module}.{inner}"


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _members(kind: type, links: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield name, signature and docstring of the members, also of those from bases that have no entry."""
    described = {above for base in kind.__mro__[1:] if _full_name(base) in links for above in base.__mro__}
    own = [base for base in kind.__mro__ if base not in described and base.__module__.startswith(("recipes", "kvs"))]
    for name in dict.fromkeys(name for base in own for name in vars(base)):
        value = getattr(kind, name, None)
        if name.startswith("_") or name in HIDDEN or f"{kind.__name__}.{name}" in ALIASED_METHODS:
            continue
        if isinstance(value, property):
            returns = getattr(value.fget, "__annotations__", {}).get("return")
            yield name, f"{name}: {returns}" if returns else name, inspect.getdoc(value) or ""
        elif inspect.isfunction(value) or inspect.ismethod(value):
            yield name, signature(name, value), inspect.getdoc(value) or ""
    for base in own:
        for name, text in re.findall(r'(?ms)^    ([A-Za-z]\w*)(?::| =) [^\n]*\n    """(.*?)"""', _source(base)):
            yield name, name, text


def _source(kind: type) -> str:
    """Return the text of a class, which alone has the docstrings of attributes; ``inspect`` parses the whole file."""
    found = re.search(rf"(?ms)^class {kind.__name__}\b.*?(?=^\w|\Z)", inspect.getsource(inspect.getmodule(kind)))
    return found[0] if found else ""


def describe(name: str, links: Mapping[str, str]) -> Iterator[str]:
    """Yield the paragraphs about a module, class or function."""
    value = pkgutil.resolve_name(name)
    if inspect.ismodule(value):
        yield f'<a id="module-{name}"></a>'
        yield markdown(value.__doc__ or "", links)
        return
    short = name.rpartition(".")[2]
    yield f'<a id="{name}"></a>'
    yield f"### {short}"
    if isinstance(value, enum.EnumType):
        yield "Values: " + ", ".join(f"`{member}`" for member in value.__members__) + "."
    elif _has_signature(value):
        yield f"`{signature(short, value)}`"
    if bases := [base for base in getattr(value, "__bases__", ()) if _is_worth_naming(base, links)]:
        yield markdown("Extends " + ", ".join(f":class:`~{_full_name(base)}`" for base in bases) + ".", links)
    yield markdown(value.__doc__ or "", links)
    if inspect.isclass(value):
        for member, call, text in _members(value, links):
            yield f'- <a id="{name}.{member}"></a>**`{call}`**'
            yield textwrap.indent(markdown(text, links), "  ")


def _has_signature(value: object) -> bool:
    if inspect.isfunction(value) or dataclasses.is_dataclass(value) or hasattr(value, "_fields"):
        return True
    return inspect.isfunction(value.__init__) and value.__init__.__module__ != "typing"


def _is_worth_naming(base: type, links: Mapping[str, str]) -> bool:
    return _full_name(base) in links or (base.__module__ == "builtins" and base is not object)
