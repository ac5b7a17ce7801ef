"""Finds the position of each value and each comment in the text of a valid document. No I/O."""

from __future__ import annotations

import json
import re
import tomllib
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal

import yaml

from recipes.config.documents.document import DocumentFormat, Path

_JSON_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*+"|[\[\]{},:]|[^\s\[\]{},:"]+')
_TOML_TOKEN = re.compile(
    "|".join(
        (
            r"#[^\r\n]*",
            r'"""(?:[^\\]|\\.)*?"{3,5}',
            r"'''.*?'{3,5}",
            r'"(?:[^"\\]|\\.)*+"',
            r"'[^']*'",
            r"[\[\]{},=]",
            # This pattern matches an unquoted key or value. Its optional first part allows the space in a date-time, as
            # in `2024-01-31 12:00:00`.
            r"""(?:\d{4}-\d\d-\d\d (?=\d\d:))?[^\s\[\]{},="'#]+""",
        )
    ),
    re.DOTALL,
)
_COMMENT = re.compile(r"#[^\r\n]*")


@dataclass(slots=True, eq=False)
class Node:
    """The position of a value, as offsets into its document.

    Attributes:
        kind: ``flow`` is a collection in brackets, and ``block`` an indented one in YAML. ``table`` and ``tables`` are
            a table and an array of tables in TOML, whose parts may be scattered. Anything else is a ``value``.
        start: Where the value starts.
        end: Where it ends. For a ``table``, where a new field can be inserted, or 0.
        entry: Where its name or its dash starts, or else the value itself.
        name_end: Where its name ends, or 0 if it has none.
        children: The fields by name, or the items by index.
        anchor: Its YAML anchor.
        statements: The start and end of each header and assignment that belongs to a ``table`` or ``tables``.
        dotted: The dotted prefix that a field needs if it is inserted at a ``table``'s end. For ``tables``, the names
            in their header.
    """

    kind: Literal["value", "flow", "block", "table", "tables"]
    start: int = 0
    end: int = 0
    entry: int = 0
    name_end: int = 0
    children: dict[str, Node] = field(default_factory=dict)
    anchor: str | None = None
    statements: list[tuple[int, int]] = field(default_factory=list)
    dotted: Path = ()

    def descendants(self, path: Path = ()) -> Iterator[tuple[Path, Node]]:
        """Yield all nodes nested in this one, each with its path."""
        for name, child in self.children.items():
            yield (*path, name), child
            yield from child.descendants((*path, name))


def locate(text: str, format: DocumentFormat) -> Node:
    """Return the position of a document's root value.

    >>> port = locate("[db]\\nport = 5432  # default", "toml").children["db"].children["port"]
    >>> port.entry, port.start, port.end
    (5, 12, 16)
    """
    if format == "json":
        return _inline_value(deque(_JSON_TOKEN.finditer(text)), format)
    if format == "toml":
        return _toml_root(deque(token for token in _TOML_TOKEN.finditer(text) if not token[0].startswith("#")))
    parsed = yaml.parse(text, yaml.SafeLoader)
    events: deque[yaml.Event] = deque(event for event in parsed if isinstance(event, _YAML_EVENTS))
    return _yaml_value(events, text) if events else Node("value")


def comments(text: str, format: DocumentFormat) -> list[re.Match[str]]:
    """Return the comments of a document.

    >>> [comment[0] for comment in comments("color: '#fff'  # white", "yaml")]
    ['# white']
    """
    if format != "yaml":
        return [token for token in _TOML_TOKEN.finditer(text) if token[0].startswith("#")] if format == "toml" else []
    found: list[re.Match[str]] = []
    place = 0
    for token in yaml.scan(text, yaml.SafeLoader):
        found += _COMMENT.finditer(text, place, token.start_mark.index)
        place = max(place, token.end_mark.index)
    return found


# Parsing JSON and TOML


def _inline_value(tokens: deque[re.Match[str]], format: DocumentFormat) -> Node:
    first = tokens.popleft()
    node = Node("value", first.start(), first.end(), first.start())
    if first[0] not in ("[", "{"):
        return node
    has_dotted_names = False
    while tokens[0][0] not in ("]", "}"):
        if first[0] == "[":
            node.children[str(len(node.children))] = _inline_value(tokens, format)
        else:
            names, child = _assignment(tokens, format)
            node.children[names[0]] = child
            has_dotted_names |= len(names) > 1
        if tokens[0][0] == ",":
            tokens.popleft()
    node.end = tokens.popleft().end()
    # If an inline table uses dotted names, one field may be spread over several assignments. Mark such a table as a
    # plain value, so that an edit replaces the whole table.
    node.kind = "value" if has_dotted_names else "flow"
    return node


def _assignment(tokens: deque[re.Match[str]], format: DocumentFormat) -> tuple[Path, Node]:
    first = tokens[0]
    name_end = _skip_name(tokens, ":" if format == "json" else "=")
    node = _inline_value(tokens, format)
    node.entry, node.name_end = first.start(), name_end
    name = first.string[node.entry : name_end]
    return (json.loads(name),) if format == "json" else _toml_names(name), node


def _skip_name(tokens: deque[re.Match[str]], delimiter: str) -> int:
    """Consume a name and the delimiter after it. Return where the name ends."""
    end = 0
    while (token := tokens.popleft())[0] != delimiter:
        end = token.end()
    return end


def _toml_names(dotted: str) -> Path:
    names = []
    table = tomllib.loads(f"{dotted} = {{}}")
    while table:
        ((name, table),) = table.items()
        names.append(name)
    return tuple(names)


def _toml_root(tokens: deque[re.Match[str]]) -> Node:
    root = Node("table")
    section = [root]
    while tokens:
        if tokens[0][0] == "[":
            section = _toml_header(tokens, root)
            continue
        names, node = _assignment(tokens, "toml")
        tables = [section[-1]]
        for name in names[:-1]:
            tables.append(tables[-1].children.setdefault(name, Node("table", entry=node.entry)))
        tables[-1].children[names[-1]] = node
        for depth, table in enumerate(tables):
            table.end, table.dotted = node.end, names[:depth]
        for table in (*section, *tables[1:]):
            table.statements.append((node.entry, node.end))
    return root


def _toml_header(tokens: deque[re.Match[str]], root: Node) -> list[Node]:
    """Consume a TOML table header. Return the tables from the root down to the one that the header names."""
    opening = tokens.popleft()
    is_array = tokens[0][0] == "["
    if is_array:
        tokens.popleft()
    name_start = tokens[0].start()
    name_end = _skip_name(tokens, "]")
    end = tokens.popleft().end() if is_array else opening.string.index("]", name_end) + 1
    names = _toml_names(opening.string[name_start:name_end])
    section = [root]
    for name in names:
        if section[-1].kind == "tables":
            section.append(next(reversed(section[-1].children.values())))
        parent = section[-1]
        # If a TOML table has no header of its own, new fields are added to its parent's section, under dotted names.
        implicit = Node("table", end=parent.end, entry=opening.start(), dotted=(*parent.dotted, name))
        section.append(parent.children.setdefault(name, implicit))
    if is_array:
        array = section[-1]
        array.kind, array.dotted = "tables", names
        section.append(array.children.setdefault(str(len(array.children)), Node("table", entry=opening.start())))
    section[-1].end, section[-1].dotted = end, ()
    for table in section:
        table.statements.append((opening.start(), end))
    return section


# Parsing YAML

_YAML_EVENTS = (yaml.NodeEvent, yaml.CollectionEndEvent)


def _span(event: yaml.Event) -> tuple[int, int]:
    assert event.start_mark is not None
    assert event.end_mark is not None
    return event.start_mark.index, event.end_mark.index


def _yaml_value(events: deque[yaml.Event], text: str) -> Node:
    first = events.popleft()
    start, end = _span(first)
    # Trim trailing whitespace, because the span of a block scalar includes the line breaks after the scalar.
    node = Node("value", start, start + len(text[start:end].rstrip()), start)
    if isinstance(first, yaml.ScalarEvent | yaml.CollectionStartEvent):
        node.anchor = first.anchor
    if not isinstance(first, yaml.CollectionStartEvent):
        return node
    node.kind = "flow" if first.flow_style else "block"
    node.end = start
    while not isinstance(event := events[0], yaml.CollectionEndEvent):
        if isinstance(first, yaml.MappingStartEvent):
            key = _yaml_value(events, text)
            child = node.children[getattr(event, "value", "")] = _yaml_value(events, text)
            child.entry, child.name_end = key.start, key.end
        else:
            child = node.children[str(len(node.children))] = _yaml_value(events, text)
            if node.kind == "block":
                child.entry = text.rindex("-", node.end, child.start)
        node.end = child.end
    closing = events.popleft()
    if node.kind == "flow":
        node.end = _span(closing)[1]
    return node
