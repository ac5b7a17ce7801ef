"""Keeps the comments, YAML aliases and layout of a stored document when some of its values change. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress

import yaml

from recipes.config.documents.document import DocumentFormat, Path, read_document, write_document
from recipes.config.documents.in_place import LAYOUT_LOST, copy_comments, edit_in_place
from recipes.config.documents.positions import comments
from recipes.config.secrets.redaction import Redactor

NAMES_MAX = 10

ALIASES_LOST = "this change cannot be made in place, so the document's YAML aliases and merge keys become copies"
COMMENTS_REMOVED = "no secret remains, so the hidden comments are removed: everybody would see them from now on"


def lay_out(stored: str, wanted: str, format: DocumentFormat, redactor: Redactor, is_command: bool) -> tuple[str, str]:
    """Return a text with the data of ``wanted`` and the form of ``stored``, and a warning about any loss, or "".

    A program passes mappings in a meaningful order, and a command does not.
    """
    try:
        plain = read_document(stored, format)
    except ValueError:
        return wanted, ""
    if not is_command and stored == write_document(plain, format):
        return wanted, ""
    edited = edit_in_place(stored, wanted, format, is_ordered=not is_command)
    warning = ALIASES_LOST if edited is None and format == "yaml" and _has_aliases(stored) else ""
    with suppress(ValueError):
        edited = copy_comments(stored, wanted, format) if edited is None else edited
    if edited is None:
        return wanted, LAYOUT_LOST
    return (wanted, COMMENTS_REMOVED) if uncovers_comments(stored, edited, format, redactor) else (edited, warning)


def uncovers_comments(stored: str, edited: str, format: DocumentFormat, redactor: Redactor) -> bool:
    """Return whether an edit would reveal comments, which are hidden while the document has a secret."""
    if redactor or not comments(edited, format):
        return False
    return redactor.render(stored, format) != stored and redactor.render(edited, format) == edited


def _has_aliases(document: str) -> bool:
    return any(isinstance(event, yaml.AliasEvent) for event in yaml.parse(document, yaml.SafeLoader))


def describe_detached(document: str, named: Collection[Path]) -> str:
    r"""Return a warning that names the YAML aliases that will not follow an edit, or "" if there are none.

    >>> describe_detached("a: &a {x: 1, y: 2}\nb: {<<: *a, y: 3}", [("a", "x"), ("a", "y")]).partition(":")[0]
    'YAML aliases and merge keys become copies, and b.x will not follow this change'
    """
    if not _has_aliases(document):
        return ""
    loader = yaml.SafeLoader(document)
    root = loader.get_single_node()
    nodes = {} if root is None else dict(_walk(loader, root, ()))
    followers = [".".join(path) for path in dict.fromkeys(_followers(nodes, named)) if path not in named]
    if not followers:
        return ""
    names = ", ".join(followers[:NAMES_MAX]) + (", ..." if len(followers) > NAMES_MAX else "")
    return (
        f"YAML aliases and merge keys become copies, and {names} will not follow this change: "
        "name those fields too, or edit the file and publish it"
    )


def _followers(nodes: dict[Path, yaml.Node], named: Collection[Path]) -> Iterator[Path]:
    for path in named:
        places = [other for other, node in nodes.items() if node is nodes.get(path)]
        # The first path at which a node occurs is its anchor, and the later paths are its aliases.
        if places[:1] == [path]:
            yield from places[1:]


def _walk(loader: yaml.SafeLoader, node: yaml.Node, path: Path) -> Iterator[tuple[Path, yaml.Node]]:
    """Yield each value's path and node. An alias yields the node of its anchor."""
    yield path, node
    if isinstance(node, yaml.MappingNode):
        # Flattening puts the fields from merge keys first, so that the mapping's own fields override them.
        loader.flatten_mapping(node)
        for name, value in {str(key.value): value for key, value in node.value}.items():
            yield from _walk(loader, value, (*path, name))
    elif isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            yield from _walk(loader, item, (*path, str(index)))
