"""What pages of the documentation take from other files: programs, indexes, and pictures made from text.

After a change of such a file ``make pages`` brings the pages up to date; tests say when that was forgotten. Pages hold
the code itself, not a directive, so that a git host shows it too.

A marker is an HTML comment with ``generated NAME``, with ``signatures`` and the names of some calls, with a constant's
name as in ``docs/reference/limits.md``, or with a file's name. ``make pages`` rewrites what follows it.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import io
import os
import pkgutil
import re
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import timedelta
from itertools import groupby
from pathlib import Path

from tests.tools import messages

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"
PICTURES = ROOT / "docs" / "pictures"
D2 = "oss.terrastruct.com/d2@v0.7.1"
"""Draws the diagrams; run with Go."""
D2_FLAGS = ["--layout=elk", "--elk-nodeNodeBetweenLayers=30", "--elk-edgeNodeBetweenLayers=15", "--pad=10", "--scale=1"]
DARK = "--dark-theme=200"
CODE = re.compile(r"^```([^`\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TAKEN = re.compile(r"^(<!-- (\S+/\S+) -->\n+```\w*\n)(.*?)(^```$)", re.MULTILINE | re.DOTALL)
"""A block of code below the name of the file that it comes from; see :func:`source_of`."""
GENERATED = re.compile(r"^(<!-- generated (\w+) -->\n).*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
"""Generated text: the ``index`` of classes, or that of ``messages``."""
SIGNATURES = re.compile(r"^(<!-- signatures ([\w. ]+) -->\n```py\n).*?(^```$)", re.MULTILINE | re.DOTALL)
"""A block of signatures below the dotted names of their functions and classes, which are relative to ``recipes``."""
SIGNATURE_COLUMNS = 88
AUTODOC = re.compile(r"^\.\. auto(?:class|exception|function|method|property):: ([\w.]+)", re.MULTILINE)
CONSTANT = re.compile(r"(<!--=([\w.]+)-->).*?(<!---->)")
"""A number in the text, after the dotted name of the constant that it comes from."""
UNITS = {
    "BYTES": {"MiB": 2**20, "KiB": 2**10, "bytes": 1},
    "SECONDS": {"days": 86_400, "hours": 3600, "seconds": 1},
    "DAYS": {"days": 1},
}


def anchor(heading: str) -> str:
    """Return the name that a git host gives a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def pages() -> list[Path]:
    """Return the pages: the README and what is below ``docs``."""
    return [ROOT / "README.md", *sorted(path for path in (ROOT / "docs").rglob("*.md") if "_build" not in path.parts)]


def numbered(anchors: Iterable[str]) -> Iterator[str]:
    """Yield the anchors of a page's headings, with the number that a git host appends to a repeated one."""
    seen: Counter[str] = Counter()
    for each in anchors:
        yield f"{each}-{seen[each]}" if seen[each] else each
        seen[each] += 1


def documented(page: Path) -> list[str]:
    """Return the dotted names of the classes, functions and separately listed members that a page describes."""
    return AUTODOC.findall(page.read_text())


def _class_index() -> list[str]:
    """Return links to the reference's classes and functions, in one paragraph per initial."""
    links = [
        f"[`{name.rpartition('.')[2]}`]({Path(os.path.relpath(page, REFERENCE)).as_posix()}#{name})"
        + (" (blocking)" if name == "recipes.sync.Service" else "")
        for page in pages()
        for name in documented(page)
        if ".Service." not in name
    ]
    by_initial = groupby(sorted(links, key=str.lower), lambda link: link.lstrip("[`")[0].lower())
    return [",\n".join(group) for _, group in by_initial]


def _generate(match: re.Match[str]) -> str:
    parts = {"index": _class_index, "messages": messages.index}[match[2]]()
    return "\n\n".join([match[1].rstrip(), *filter(None, parts), "<!-- end -->"])


def amount(name: str) -> str:
    """Return the value of a constant, given by its dotted name, in the largest unit that gives a round number."""
    value = pkgutil.resolve_name(name)
    units = next((units for word, units in UNITS.items() if word in name), {"": 1})
    if isinstance(value, timedelta):
        value, units = value.total_seconds(), UNITS["SECONDS"]
    unit, size = next((unit, size) for unit, size in units.items() if value >= size and value * 2 % size == 0)
    return f"{value / size:,.12g} {unit.removesuffix('s') if value == size else unit}".strip()


def source_of(reference: str) -> str:
    """Return the text of ``PATH``, or for ``PATH::first,second``, of those functions or classes."""
    path, _, names = reference.partition("::")
    text = (ROOT / path).read_text()
    if not names:
        return text
    lines = text.splitlines(keepends=True)
    definitions = {}
    for node in ast.parse(text).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            first = min(each.lineno for each in [node, *node.decorator_list])
            definitions[node.name] = "".join(lines[first - 1 : node.end_lineno])
    return "\n\n".join(definitions[name] for name in names.split(","))


def signature(name: str) -> str:
    """Return the parameters and defaults of a function or a class in ``recipes``. The built site adds their types."""
    declared = inspect.signature(pkgutil.resolve_name(f"recipes.{name}"))
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in declared.parameters.values()
        if parameter.name != "self"
    ]
    text = str(inspect.Signature(parameters)).replace("'", '"').replace("datetime.", "")
    name_without_module = re.sub(r"^([a-z_]+\.)+", "", name)
    return textwrap.fill(name_without_module + text, SIGNATURE_COLUMNS, subsequent_indent="    ") + "\n"


def signatures(names: list[str]) -> str:
    """Return the signatures of some calls, with an empty line between those of different classes."""
    by_class = groupby(names, lambda name: re.sub(r"\.[a-z_]+$", "", name))
    return "\n".join("".join(map(signature, group)) for _, group in by_class)


def with_code(text: str) -> str:
    """Return a page's text with the present code of the files that it names, signatures and indexes."""
    text = CONSTANT.sub(lambda match: match[1] + amount(match[2]) + match[3], text)
    text = TAKEN.sub(lambda match: match[1] + source_of(match[2]) + match[4], text)
    text = SIGNATURES.sub(lambda match: match[1] + signatures(match[2].split()) + match[3], text)
    return GENERATED.sub(_generate, text)


def digest(source: Path) -> str:
    """Return the mark by which a picture shows from which text it was made."""
    return f"<!-- {source.name} {hashlib.sha256(source.read_bytes()).hexdigest()[:16]} -->\n"


def draw_diagram(source: Path) -> str:
    """Return the picture of a diagram in D2's language (https://d2lang.com)."""
    command = ["go", "run", D2, *D2_FLAGS, DARK, str(source), "-"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def draw_terminal(source: Path) -> str:
    """Return the picture of a terminal that shows a text, as the tour paints it."""
    from rich.console import Console
    from rich.text import Text

    from examples.demo.supervisor import COLOURS

    text = Text(source.read_text().rstrip())
    text.highlight_regex(r"(?m)^(\$ .*|\d\. .*)$", "bold")
    for role, colour in COLOURS.items():
        text.highlight_regex(rf"(?m)^ +{role}(-\d+)?(?= \|)", f"color({colour - 30})")
    console = Console(record=True, width=max(map(len, text.plain.splitlines())) + 1, file=io.StringIO())
    console.print(text, end="\n\n")
    drawn = console.export_svg(title="kvserver demo", unique_id=source.stem)
    # Remove the web fonts, so that the picture loads nothing from other sites.
    return re.sub(r"\s*@font-face \{.*?\}", "", drawn, flags=re.DOTALL)


def main() -> None:
    """Write every page and picture that is not up to date."""
    for page in pages():
        old = page.read_text()
        new = with_code(old)
        if new != old:
            page.write_text(new)
            print(f"wrote {page.relative_to(ROOT)}")
    for source in sorted(PICTURES.glob("*.*")):
        drawing = {".d2": draw_diagram, ".txt": draw_terminal}.get(source.suffix)
        picture = source.with_suffix(".svg")
        if drawing and (not picture.exists() or not picture.read_text().endswith(digest(source))):
            picture.write_text(drawing(source).rstrip() + "\n" + digest(source))
            print(f"drew {picture.relative_to(ROOT)}")


if __name__ == "__main__":
    sys.exit(main())
