"""Who waits behind big work: small reads and writes beside each kind of it.

Reads and writes of one small key go out every two milliseconds, whether or not earlier ones are answered. What counts
is how long those took that were due while the work went on, and for a second at least. The kinds of work are in
:mod:`tests.bench.background_work`.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable
from contextlib import ExitStack

from tests.bench import load
from tests.bench.case import Case, Metric, Settings
from tests.bench.priorities import behind_servers
from tests.bench.servers import BenchServer

WINDOW_SECONDS = 1.0
SETTLE_SECONDS = 0.5
"""Between the preparation and the work: write-back, commits and collections of the one are not the other's."""

FIGURES = ("read_p99", "read_max", "write_p99", "write_max")
STEP = "kvserver_loop_stall_seconds"


class Tail(Case):
    """Small reads and writes beside one kind of work."""

    part = "tails"
    repeated = False
    """Whether the work begins again when it ends within the second that counts."""
    work_metric = ("time of the work", "ms")

    def __init__(self, work: str) -> None:
        self.name = f"beside {work}"
        rest = (
            ("reads, p99", "ms", 1),
            ("reads, longest", "ms", 1),
            ("writes, p99", "ms", 1),
            ("writes, longest", "ms", 1),
            ("longest step of the loop, at most", "ms", 0),
        )
        own, unit = self.work_metric
        self.metrics = (
            Metric(f"{self.name}: {own}", unit, higher_is_better=unit != "ms"),
            *(Metric(f"{self.name}: {what}", unit, False, digits, short=f"  {what}") for what, unit, digits in rest),
        )

    @abstractmethod
    def ready(self, server: BenchServer, settings: Settings, cleanup: ExitStack) -> Callable[[], None]:
        """Prepare a round; answers the work that the reads and writes are beside."""

    def run(self, server: BenchServer, settings: Settings) -> dict[str, float]:
        """Run once."""
        with ExitStack() as cleanup:
            work = self.ready(server, settings, cleanup)
            time.sleep(SETTLE_SECONDS)
            probe = cleanup.enter_context(load.Companion(self._probe_command(server.endpoint, server.ca_file)))
            steps = server.metric_buckets(STEP)
            # Serving the metrics also occupies the server's event loop, so let that finish before measuring.
            time.sleep(0.1)
            begin = time.monotonic()
            times = 0
            with behind_servers():
                while not times or (self.repeated and time.monotonic() < begin + WINDOW_SECONDS):
                    work()
                    times += 1
            took = (time.monotonic() - begin) / times
            time.sleep(max(0.0, begin + WINDOW_SECONDS - time.monotonic()))
            end = time.monotonic()
            longest = longest_step(steps, server.metric_buckets(STEP))
            found = probe.finish(begin, end)
            values = [self._work_figure(took), *(found[name] * 1000 for name in FIGURES)]
            if longest is not None:
                values.append(longest * 1000)
        return {metric.name: value for metric, value in zip(self.metrics, values, strict=False)}

    def _work_figure(self, took: float) -> float:
        return took * 1000

    def _probe_command(self, endpoint: str, ca: str) -> list[str]:
        return load.generator_command(endpoint, "probe", **({"ca": ca} if ca else {}))


def longest_step(before: dict[float, float], after: dict[float, float]) -> float | None:
    """Return the bound that no step between two readings of the histogram exceeded; None if there is no histogram.

    >>> longest_step({0.001: 5, 0.005: 5, float("inf"): 5}, {0.001: 8, 0.005: 9, float("inf"): 9})
    0.005
    """
    if not after:
        return None
    new = {bound: count - before.get(bound, 0.0) for bound, count in after.items()}
    return min(10.0, *(bound for bound, count in new.items() if count >= max(new.values())))
