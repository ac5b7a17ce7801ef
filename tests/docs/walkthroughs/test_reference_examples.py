"""A page of the API reference begins with an example that prints what the page shows, unless it has a tutorial."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from docs._ext.labelled_blocks import LABELLED
from recipes.testing import EmbeddedNode
from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough
from tests.tools.pages import REFERENCE, documented

pytestmark = MARKS

WITHOUT_EXAMPLE = {"index.md", "config.md", "discovery.md", "locks.md", "pubsub.md"}


def examples() -> Iterator[tuple[str, str | None]]:
    """Yield each page that documents the library's API, once for each form of its example."""
    for page in sorted(REFERENCE.glob("*.md")):
        if page.name not in WITHOUT_EXAMPLE and any(name.startswith("recipes.") for name in documented(page)):
            forms = sorted({block["form"] for block in LABELLED.finditer(page.read_text()) if block["form"]})
            yield from ((page.name, form) for form in forms or [None])


@pytest.mark.parametrize(("page", "form"), list(examples()))
@pytest.mark.only_warnings("lost lock 'locks/report'")  # The example of testing.md expires a session.
def test_reference_page_begins_with_a_working_example(tmp_path: Path, page: str, form: str | None) -> None:
    first_section = (REFERENCE / page).read_text().split("\n## ")[1]
    with EmbeddedNode() as node, closing(Walkthrough(tmp_path)) as reader:
        reader.read(f"export KVCTL_ENDPOINTS={node.endpoint}\n{first_section}", form)
        reader.finish()
