"""The guide to canary releases prints what it shows, and its release disturbs no user of a running gateway."""

from __future__ import annotations

import re
import runpy
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import cycle, groupby
from pathlib import Path

import httpx
import pytest

from tests.docs.walkthroughs.walkthrough import BLOCK, MARKS, Walkthrough, follow, with_free_ports
from tests.kvserver.cluster.secured import SecuredCluster
from tests.support.waiting import until
from tests.tools.pages import ROOT

pytestmark = MARKS

PAGE = "how-to/release-a-canary.md"
USERS = 2000
THREADS = 4
RUN_OF_THE_GATEWAY = re.compile(r"<!-- eventually -->\n|\$ python gateway\.py\n.*\n")


class Load:
    """Calls for all users in turn. Each user's calls come from one thread, so they are in order."""

    def __init__(self, new_client: Callable[[], httpx.Client]) -> None:
        # Each thread has its own client, because httpcore's pool occasionally closes a connection that another thread
        # has just taken. The call would then be retried on the only other instance, which has the other version.
        self._clients = [new_client() for _ in range(THREADS)]
        self._seen: list[list[str]] = [[] for _ in range(USERS)]
        self._stop = threading.Event()

    def _call(self, http: httpx.Client, users: range) -> None:
        try:
            for user in cycle(users):
                if self._stop.is_set():
                    return
                response = http.get("http://carts/", headers={"X-User-Id": f"user-{user}"})
                self._seen[user].append(response.json()["version"])
        finally:
            self._stop.set()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make calls during the block, and raise the error of any call that has failed."""
        with ThreadPoolExecutor(THREADS) as pool:
            threads = [
                pool.submit(self._call, http, range(first, USERS, THREADS)) for first, http in enumerate(self._clients)
            ]
            try:
                yield
            finally:
                self._stop.set()
                for thread in threads:
                    thread.result()

    def percent_on_new_version(self) -> float:
        """Wait for a further call of every user, and return the percentage of them that the new version has served."""
        before = [len(versions) for versions in self._seen]
        for versions, count in zip(self._seen, before, strict=True):
            until(lambda: len(versions) > count or self._stop.is_set())  # noqa: B023 - It is called immediately.
        assert not self._stop.is_set(), "a call has failed"
        return 100 * sum(versions[-1] == "2.0" for versions in self._seen) / USERS

    def histories(self) -> set[str]:
        """Return the orders in which users have seen the versions, such as ``1.0 2.0``."""
        return {" ".join(version for version, _ in groupby(versions)) for versions in self._seen}


def test_guide_to_canary_releases(tmp_path: Path) -> None:
    follow(PAGE, tmp_path)


def test_release_under_load_on_a_secured_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _, start, ten, fifty, rollback, finish = with_free_ports((ROOT / "docs" / PAGE).read_text()).split("\n## ")
    monkeypatch.chdir(tmp_path)
    with SecuredCluster(tmp_path) as cluster, closing(Walkthrough(tmp_path)) as reader:
        reader.read("\n".join(block[0] for block in BLOCK.finditer(start) if block["language"] == "python"))
        # The terminal runs both programs and edits the settings. The gateway under load has only its own role.
        terminal = cluster.add_service("reader", "gateway:svc")
        cluster.kvctl("role", "grant-recipe", "reader", "service", "carts")
        cluster.kvctl("role", "grant-recipe", "reader", "config-editor", "config/gateway")
        reader.read("".join(f"export {name}={value}\n" for name, value in terminal.items()) + start)
        for name, value in cluster.add_service("gateway", "gateway:svc").items():
            monkeypatch.setenv(name, value)
        gateway = runpy.run_path("gateway.py")
        load = Load(lambda: gateway["svc"].httpx(services=[gateway["carts"]]))

        def release(section: str, shares: dict[str, int], versions: set[str]) -> float:
            # The load takes the place of the guide's gateway. Beside the load, that program's 1,000 sequential calls
            # can take longer than a test may wait for one line of output.
            reader.read(RUN_OF_THE_GATEWAY.sub("", section))
            until(lambda: gateway["settings"].current.shares == shares)
            until(lambda: {instance.version for instance in gateway["carts"].available} == versions)
            return load.percent_on_new_version()

        with gateway["svc"]:
            gateway["carts"].wait_for(timeout=60)
            with load.running():
                assert load.percent_on_new_version() == 0
                assert release(ten, {"2.0": 10}, {"1.0", "2.0"}) == pytest.approx(10, abs=3)
                assert release(fifty, {"2.0": 50}, {"1.0", "2.0"}) == pytest.approx(50, abs=3)
                assert load.histories() == {"1.0", "1.0 2.0"}
                assert release(rollback, {"2.0": 0}, {"1.0", "2.0"}) == pytest.approx(0, abs=3)
                assert release(finish, {}, {"2.0"}) == pytest.approx(100, abs=3)
        # A caller returns to the old version only at the rollback.
        assert load.histories() == {"1.0 2.0", "1.0 2.0 1.0 2.0"}
        reader.finish()
