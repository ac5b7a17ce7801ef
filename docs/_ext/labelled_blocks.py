"""Turns the comment that labels a code block into a caption, and the two forms of a file into tabs.

The labels are ``# Terminal 1``, ``# shop.py``, ``# shop.py (blocking)`` and ``# shop.py (asyncio)``. Unlike directives,
they are readable on a git host too.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the tests import this module without Sphinx
    from sphinx.application import Sphinx
    from sphinx.util.typing import ExtensionMetadata

LABELLED = re.compile(
    r"^```(?P<language>\w+)\n# (?P<label>Terminal \d|\w+\.py)(?: \((?P<form>\w+)\))?\n(?P<code>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)


def to_directive(block: re.Match[str]) -> str:
    captioned = f"```{{code-block}} {block['language']}\n:caption: {block['label']}\n{block['code']}```"
    if not block["form"]:
        return captioned
    options = ":new-set:\n" if block["form"] == "blocking" else ""  # or the tabs of adjacent files would merge
    return f"````{{tab}} {block['form']}\n{options}{captioned}\n````"


def rewrite_page(app: Sphinx, page: str, source: list[str]) -> None:
    source[0] = LABELLED.sub(to_directive, source[0])


def setup(app: Sphinx) -> ExtensionMetadata:
    app.setup_extension("sphinx_inline_tabs")
    app.connect("source-read", rewrite_page)
    return {"parallel_read_safe": True}
