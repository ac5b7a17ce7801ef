"""The comments that give the site's code blocks their captions and highlighted lines."""

from __future__ import annotations

import pytest

from docs._ext.labelled_blocks import BLOCK, to_directive
from tests.tools.pages import ROOT, pages


def test_highlight_selects_the_lines_that_contain_one_of_its_texts() -> None:
    page = "<!-- highlight: lock | pay -->\n<!-- varies: 1 -->\n```python\n# a.py\n\nlock()\nlog()\npay()\n```"
    assert BLOCK.sub(to_directive, page) == (
        "```{code-block} python\n:caption: a.py\n:emphasize-lines: 1,3\n\nlock()\nlog()\npay()\n```"
    )


def test_block_without_a_caption_or_highlight_is_unchanged() -> None:
    page = "```python\n# a comment\nlock()\n```"
    assert BLOCK.sub(to_directive, page) == page


def test_highlight_of_a_missing_text_is_an_error() -> None:
    with pytest.raises(ValueError, match="no line with 'pay'"):
        BLOCK.sub(to_directive, "<!-- highlight: lock | pay -->\n```python\nlock()\n```")


def test_every_highlight_in_the_docs_applies_to_a_code_block() -> None:
    for page in pages():
        rendered = BLOCK.sub(to_directive, page.read_text())
        assert "\n<!-- highlight:" not in rendered, page.relative_to(ROOT)
