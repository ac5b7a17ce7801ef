"""The Tornado guide: its commands, with its WebSocket page open in a real browser."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, with_free_ports
from tests.recipes.ctl.console.browser import start
from tests.support.waiting import until
from tests.tools.pages import ROOT

pytestmark = MARKS

STOP_SHOP = "```console\n# Terminal 3\n^C\n```\n"
START_SHOP = "```console\n# Terminal 3\n$ python shop.py\n```\n"


@pytest.mark.only_warnings("creating a new, empty store")
def test_tornado_guide_pushes_each_sale_to_a_browser_that_reconnects_after_a_restart(tmp_path: Path) -> None:
    programs = sorted((ROOT / "examples/tornado_shop").glob("*.py"))
    texts = [file.read_text() for file in [ROOT / "docs/how-to/use-with-tornado.md", *programs]]
    page, *sources = with_free_ports("\0".join(texts)).split("\0")  # the same ports in all of them
    for program, source in zip(programs, sources, strict=True):
        (tmp_path / program.name).write_text(source)
    before, url, after = re.split(r"Open `(http://127.0.0.1:\d+/)`", page)
    after, _, clean_up = after.partition("## Clean up")
    with closing(Walkthrough(tmp_path)) as reader, start() as browser:

        def shown() -> str:
            return " ".join(browser.driver.execute_script("return document.body.innerText").split())

        def expect(text: str) -> None:
            until(lambda: shown() == text, shown)

        def has_new_greeting() -> bool:
            browser.driver.refresh()
            return shown().startswith("Good evening")

        # By default, tornado.testing allows a test only five seconds.
        reader.read(f"export ASYNC_TEST_TIMEOUT=60\n{before}")
        browser.driver.get(url)
        expect("Welcome connected")
        reader.read(after)
        expect("Welcome connected pen: 9 left pen: 8 left")
        until(has_new_greeting, shown)
        reader.read(STOP_SHOP)
        expect("Good evening reconnecting")
        reader.read(START_SHOP)
        expect("Good evening connected")
        reader.read(clean_up)
        reader.finish()
