"""Every scrape has the counts of all workers, in ``prometheus_client``'s multiprocess mode."""

from __future__ import annotations

import os
import signal
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from recipes.service.keys import PROCESSES
from recipes.sync import Client, Topic
from tests.campaigns.frameworks.harness import APPS, Harness
from tests.support.processes import free_port
from tests.support.waiting import SECONDS_MAX, until

WORKERS = 3
MESSAGES = 30
SCRAPES = 10
ATTEMPTS = "messaging_process_duration_seconds_count"

_APP = f"--workers={WORKERS} {APPS}.metrics_shop:app"
_GUNICORN = f"gunicorn --bind=127.0.0.1:{{port}} --timeout=120 --worker-class=asgi {_APP}"

SERVERS = {
    "gunicorn": _GUNICORN,
    "gunicorn-preload": f"{_GUNICORN} --preload",
    "uvicorn": f"uvicorn --host=127.0.0.1 --port={{port}} --timeout-worker-healthcheck=20 {_APP}",
}


def scrape_workers(harness: Harness, command: str) -> str:
    """Count messages, replace a worker with SIGTERM, count more, and kill the leader."""
    harness.node.start()
    port = free_port()
    files = harness.directory / "metrics"
    files.mkdir()
    program = harness.run(
        *command.format(port=port).split(), PROMETHEUS_MULTIPROC_DIR=str(files), KVCTL_COMMAND_TIMEOUT="60s"
    )

    def log() -> str:
        return harness.log_of(program)

    def values(name: str, **labels: str) -> list[float]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics/", timeout=SECONDS_MAX) as response:
            families = list(text_string_to_metric_families(response.read().decode()))
        samples = [sample for family in families for sample in family.samples if sample.name == name]
        return [sample.value for sample in samples if labels.items() <= sample.labels.items()]

    def check_count(topic: str, count: int) -> None:
        until(lambda: sum(values(ATTEMPTS, messaging_destination_name=topic)) >= count, log)
        scrapes = [values(ATTEMPTS, messaging_destination_name=topic) for _ in range(SCRAPES)]
        assert scrapes == [[count]] * SCRAPES, scrapes

    with Client(harness.node.endpoint, timeout=SECONDS_MAX) as kv:

        def workers() -> set[int]:
            records = [item.json() for item in kv.range(PROCESSES, prefix=True)]
            return {record["pid"] for record in records if record.get("state") == "running"}

        def publish_and_check(rounds: int) -> None:
            # Every worker gets the broadcast, so its count is wrong if a scrape lacks any of them.
            Topic(kv, "greetings").publish("hello")
            for number in range(MESSAGES):
                Topic(kv, "orders").publish(str(number), key=number)
            check_count("greetings", rounds * WORKERS)
            check_count("orders", rounds * MESSAGES)
            assert len(harness.entries("shipped")) == rounds * MESSAGES

        until(lambda: len(workers()) == WORKERS, log)
        publish_and_check(1)
        replaced = harness.entries("shipped")[0].pid
        os.kill(replaced, signal.SIGTERM)
        until(lambda: len(workers() - {replaced}) == WORKERS, log)
        publish_and_check(2)

        until(lambda: any(entry.pid != replaced for entry in harness.entries("elected")), log)
        until(lambda: values("recipes_leader") == [1], log)
        os.kill(harness.entries("elected")[-1].pid, signal.SIGKILL)
        # No other worker leads before the dead one's lease expires.
        until(lambda: values("recipes_leader") == [0], log)
        check_count("orders", 2 * MESSAGES)
    return f"{SCRAPES} scrapes in a row counted {2 * MESSAGES} messages once; the killed leader's gauge vanished"
