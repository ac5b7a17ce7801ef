"""Adds the queries that Sphinx's search would miss, as index entries. ``_search_scorer.js`` ranks them first.

A method of ``Service`` is found as readers write it, ``svc.lock``, and with each of its parameters: ``lock timeout``.
A section is found by a number in its heading, such as ``503``, which the search otherwise drops from a query.
The search page also gets the texts of the error messages, because Sphinx's index does not record the order of words.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator

from docutils import nodes
from recipes import Service
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.util.typing import ExtensionMetadata

SERVICE_MEMBER = re.compile(r"recipes\.Service\.(\w+)")
NUMBER = re.compile(r"\b\d{3,}\b")


def member_queries(name: str) -> Iterator[str]:
    yield f"svc.{name}"
    member = getattr(Service, name, None)
    if inspect.isfunction(member):
        _self, *parameters = inspect.signature(member).parameters
        for parameter in parameters:
            yield f"{name} {parameter}"
            yield f"{name} {parameter}".replace("_", " ")


def queries(doctree: nodes.document) -> Iterator[tuple[str, str]]:
    """Yield each query with the anchor that it leads to."""
    for signature in doctree.findall(addnodes.desc_signature):
        for member in filter(None, map(SERVICE_MEMBER.fullmatch, signature["ids"])):
            for query in member_queries(member[1]):
                yield query, member[0]
    for section in doctree.findall(nodes.section):
        for number in NUMBER.findall(section[0].astext()):
            yield number, section["ids"][0]


def add_entries(app: Sphinx, doctree: nodes.document) -> None:
    entries = [("single", query, anchor, "main", None) for query, anchor in queries(doctree)]
    doctree.append(addnodes.index(entries=entries))


def add_message_phrases(app: Sphinx, page: str, *details: object) -> None:
    """Give the search page the fixed parts of each message in the index of messages."""
    if page != "search":
        return
    messages = app.env.get_doctree("reference/messages").findall(nodes.literal)
    phrases = sorted({phrase.strip() for message in messages for phrase in message.astext().split("…")})
    # Escape "<", so that a message that contains "</script>" cannot end the script element.
    array = json.dumps(phrases).replace("<", r"\u003c")
    app.add_js_file(None, body=f"const MESSAGE_PHRASES = {array};")


def setup(app: Sphinx) -> ExtensionMetadata:
    app.connect("doctree-read", add_entries)
    app.connect("html-page-context", add_message_phrases)
    return {"parallel_read_safe": True}
