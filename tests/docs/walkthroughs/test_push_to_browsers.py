"""The guide to SSE and WebSocket: its commands, and then its scripts in a real browser."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import httpx

from tests.docs.walkthroughs.walkthrough import MARKS, Walkthrough, with_free_ports
from tests.recipes.ctl.console.browser import start
from tests.support.waiting import until
from tests.tools.pages import CODE, ROOT

pytestmark = MARKS

RESTART = """
```console
# Terminal 1
...
$ kill %2; wait
...
$ kvctl topics publish room.lobby '{{"text": "missed"}}'
...
$ uvicorn chat:app --port {port} &
...
INFO: Uvicorn running ...
```
"""


def test_browsers_get_each_message_once_across_a_restart(tmp_path: Path) -> None:
    page = with_free_ports((ROOT / "docs/how-to/push-to-browsers.md").read_text())
    [(url, port)] = re.findall(r"Open `(http://127.0.0.1:(\d+)/)`", page)
    with closing(Walkthrough(tmp_path)) as reader, start() as browser:
        reader.read(page)
        reader.finish()

        driver = browser.driver
        tabs = []
        for script in [code for language, code in CODE.findall(page) if language == "js"]:
            driver.switch_to.new_window("tab")
            driver.get(url)
            # Evaluate the script as the browser's developer console would.
            driver.execute_cdp_cmd("Runtime.evaluate", {"expression": script})
            tabs.append(driver.current_window_handle)

        def shown() -> str:
            return " ".join(driver.execute_script("return document.body.innerText").split())

        def expect_in_both_tabs(text: str) -> None:
            for tab in tabs:
                driver.switch_to.window(tab)
                until(lambda: shown() == text, shown)

        expect_in_both_tabs("Chat hello anyone")
        driver.execute_script("socket.send('hi')")
        expect_in_both_tabs("Chat hello anyone hi")
        reader.read(RESTART.format(port=port))
        expect_in_both_tabs("Chat hello anyone hi missed")

        too_old = {"Last-Event-ID": "1"}
        with httpx.stream("GET", f"{url}rooms/lobby", headers=too_old, timeout=60, trust_env=False) as response:
            assert next(line for line in response.iter_lines() if line.startswith("data")) == 'data: {"reset": true}'
