"""Turns the comments that label a code block into a caption, tabs and highlighted lines.

The captions are ``# Terminal 1``, ``# shop.py``, ``# shop.py (blocking)`` and ``# shop.py (asyncio)``, as the block's
first line. The two forms of a file become tabs. ``<!-- highlight: svc.lock | held.fencing_token -->`` above a block
highlights each line that contains one of those texts. Unlike directives, these comments are readable on a git host too.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

# Sphinx is imported only for type checking, because the tests import this module without it.
if TYPE_CHECKING:
    from sphinx.application import Sphinx
    from sphinx.util.typing import ExtensionMetadata

LABEL = r"# (?P<label>Terminal \d|\w+\.py)(?: \((?P<form>\w+)\))?\n"
LABELLED = re.compile(rf"^```(?P<language>\w+)\n{LABEL}(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL)

# Other HTML comments may stand between the highlight comment and its code block. The documentation tests read those,
# and need them directly above the block.
BLOCK = re.compile(
    r"^(?:<!-- highlight: (?P<highlight>[^\n]+) -->\n(?:<!--[^\n]*-->\n|\n)*)?"
    rf"```(?P<language>\w+)\n(?:{LABEL})?(?P<code>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)


def highlighted_lines(code: str, texts: list[str]) -> list[int]:
    """Return the numbers, counted from 1, of the lines that contain one of the texts."""
    for text in texts:
        if text not in code:
            raise ValueError(f"the code block has no line with {text!r} to highlight")
    return [number for number, line in enumerate(code.splitlines(), 1) if any(text in line for text in texts)]


def to_directive(block: re.Match[str]) -> str:
    # Strip leading blank lines before numbering the highlights, because the code-block directive drops them too.
    code = block["code"].lstrip("\n")
    options = ""
    if block["label"]:
        options += f":caption: {block['label']}\n"
    if block["highlight"]:
        numbers = highlighted_lines(code, block["highlight"].split(" | "))
        options += f":emphasize-lines: {','.join(map(str, numbers))}\n"
    if not options:
        return block[0]
    directive = f"```{{code-block}} {block['language']}\n{options}\n{code}```"
    if not block["form"]:
        return directive
    # Start a new tab set at each file's first tab. Otherwise the tabs of adjacent files would merge.
    tab_options = ":new-set:\n" if block["form"] == "blocking" else ""
    return f"````{{tab}} {block['form']}\n{tab_options}{directive}\n````"


def rewrite_page(app: Sphinx, page: str, source: list[str]) -> None:
    try:
        source[0] = BLOCK.sub(to_directive, source[0])
    except ValueError as error:
        raise ValueError(f"{page}.md: {error}") from None


def setup(app: Sphinx) -> ExtensionMetadata:
    app.setup_extension("sphinx_inline_tabs")
    app.connect("source-read", rewrite_page)
    return {"parallel_read_safe": True}
