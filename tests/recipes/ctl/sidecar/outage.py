"""``python -m tests.recipes.ctl.sidecar.outage``: the store is down for a minute, then wiped, then restored.

``kvctl template`` and ``kvctl dns`` run with their defaults. It prints how soon each is current again.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from recipes.sync import Client, Registry
from tests.recipes.ctl.sidecar.daemons import SECONDS, Daemons, addresses
from tests.support.processes import NodeProcess
from tests.support.waiting import until

TEMPLATE = """{{ key("name", "lost") }}{% for name in ("web", "db", "news") %} {{ service(name)[0].host }}{% endfor %}
"""


def run(folder: Path, away_seconds: float) -> dict[str, float]:
    """Return the seconds from the store's return until file and answers were current; fail if either lost anything."""
    (folder / "in.j2").write_text(TEMPLATE)
    with NodeProcess() as node, Client(node.endpoint, timeout=SECONDS) as kv, Daemons(folder, node.endpoint) as daemons:

        def publish(address: str) -> None:
            with Client(node.endpoint, timeout=SECONDS) as fresh:
                fresh.put("services/news/a", f'{{"address": "{address}"}}')

        def seconds_until(address: str) -> float:
            began = time.monotonic()
            until(lambda: address in (folder / "out").read_text() and addresses(port, "news.service.kv") == [address])
            return time.monotonic() - began

        def keep_looking() -> None:
            while not done.wait(0.02):
                assert addresses(port, "web.service.kv") + addresses(port, "db.service.kv") == ["10.0.0.1", "10.0.0.2"]
                assert (folder / "out").read_text().startswith("shop 10.0.0.1 10.0.0.2 ")

        kv.put("name", "shop")
        kv.put("services/db/a", '{"address": "10.0.0.2"}')
        daemons.enter_context(Registry(kv).register("web", "10.0.0.1:80", ttl=10 if away_seconds else 600))
        publish("10.0.1.1")
        daemons.start("kvctl", "template", "in.j2:out")
        until((folder / "out").exists)
        port = daemons.name_server()
        assert daemons.start("kvctl", "snapshot", "save", "backup.db", f"--dial-timeout={SECONDS}s").wait() == 0
        seconds_until("10.0.1.1")
        done, seconds = threading.Event(), {}
        looking = daemons.enter_context(ThreadPoolExecutor(1)).submit(keep_looking)
        daemons.callback(done.set)

        if away_seconds:
            node.kill()
            time.sleep(away_seconds)
            node.start()
            publish("10.0.1.2")
            seconds["away"] = seconds_until("10.0.1.2")

        node.kill()
        shutil.rmtree(node.data_dir)
        node.start()
        publish("10.0.1.3")
        seconds["wiped"] = seconds_until("10.0.1.3")

        node.kill()
        shutil.rmtree(node.data_dir)
        assert daemons.start("kvctl", "snapshot", "restore", "backup.db", f"--data-dir={node.data_dir}").wait() == 0
        node.start()
        seconds["restored"] = seconds_until("10.0.1.1")
        done.set()
        looking.result()
        return seconds


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        for what, taken in run(Path(scratch), away_seconds=60).items():
            print(f"{what}: nothing was lost; current after {taken:.1f} s")
