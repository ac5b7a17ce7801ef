"""Adapts autodoc to this package: the types of inherited methods, and how names become links."""

from __future__ import annotations

import pkgutil
import re
import typing

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util.nodes import make_refnode
from sphinx.util.typing import ExtensionMetadata, stringify_annotation


def specialize_return_type(
    app: Sphinx,
    kind: str,
    name: str,
    member: object,
    options: object,
    parameters: str,
    returns: str,
) -> tuple[str, str] | None:
    """Fill in the type variables of an inherited method, so that ``Lock.acquire`` returns ``HeldLock``."""
    if kind != "method" or not returns:
        return None
    owner = pkgutil.resolve_name(name.rpartition(".")[0])
    for base in getattr(owner, "__orig_bases__", ()):
        variables = getattr(typing.get_origin(base), "__parameters__", ())
        for variable, argument in zip(variables, typing.get_args(base), strict=False):
            returns = re.sub(rf"[~\w.]*\b{variable.__name__}\b", stringify_annotation(argument, "smart"), returns)
    return parameters, returns


def register_anchors(app: Sphinx, doctree: nodes.document) -> None:
    """Let Markdown link to an object as to a heading: ``locks.md#recipes.Lock``, which a git host can follow too."""
    slugs = app.env.metadata[app.env.docname].setdefault("myst_slugs", {})
    for signature in doctree.findall(addnodes.desc_signature):
        for anchor in signature["ids"]:
            slugs[anchor] = (signature.line, anchor, anchor)


def resolve_public_name(
    app: Sphinx, env: BuildEnvironment, reference: addnodes.pending_xref, text: nodes.Element
) -> nodes.Element | None:
    """Link a name as its own module spells it to the entry under its public name.

    Docstrings and annotations also name internals, such as type variables. Those have no entry, and stay plain text.
    """
    if reference["refdomain"] != "py":
        return None
    name = re.sub(r"^recipes\.([a-z_]+\.)*(?=[A-Z])", "", reference["reftarget"])
    entry = env.domains.python_domain.objects.get(f"recipes.{name}")
    if entry is None:
        return text
    return make_refnode(app.builder, reference.get("refdoc", entry.docname), entry.docname, entry.node_id, text)


def setup(app: Sphinx) -> ExtensionMetadata:
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("autodoc-process-signature", specialize_return_type)
    app.connect("doctree-read", register_anchors)
    app.connect("missing-reference", resolve_public_name, priority=950)  # after intersphinx
    return {"parallel_read_safe": True}
