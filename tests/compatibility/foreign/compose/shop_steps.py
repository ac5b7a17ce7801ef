"""The application of ``examples/project`` under Compose, by the commands of its guide."""

from __future__ import annotations

from tests.compatibility.foreign.containers.host import Host, Steps
from tests.compatibility.foreign.containers.shop import PROJECT, await_receipt, check_statement, place_order
from tests.compatibility.foreign.control_plane.api import attempts
from tests.docs.guides.reader import blocks

ADDRESS = "127.0.0.1:8000"
UP = "docker compose up --build --wait --scale worker=2"


class ShopTrial:
    """The steps. The first request after ``up --wait`` has to succeed."""

    def __init__(self, host: Host) -> None:
        self._host = host
        # The commands in the guide have already placed order 7.
        self._orders = {"7"}

    def steps(self) -> Steps:
        """Return the steps by title."""
        return {
            "shop: start": self._start,
            "shop: second release": self._release,
            "shop: down and up": self._recreate,
            "shop: stop": self._stop,
        }

    def follow(self, section: str) -> str:
        """Type the commands of a section; return what they printed."""
        [block] = blocks(section)
        return self._run(block.replace("/path/to/checkout", "../.."))

    def _run(self, script: str) -> str:
        return self._host.run(f"cd {PROJECT}\n{script}")

    def _start(self) -> str:
        self.follow("deploy-your-application#build-the-image")
        printed = self.follow("deploy-your-application#run-the-application-with-docker-compose")
        assert '{"id":"7","customer":"ada","cents":1200}' in printed, printed
        workers = self._workers()
        assert len(workers) == 2
        for _ in attempts("both workers, which have no health check"):
            listed = self._run("docker compose exec store kvctl workers")
            if all(worker in listed for worker in workers):
                break
        return self._order("first")

    def _release(self) -> str:
        before = self._workers()
        self._run(f"echo '# The second release.' >> shop/tasks.py; {UP}")
        assert before.isdisjoint(self._workers())
        return self._order("released")

    def _recreate(self) -> str:
        self._run(f"docker compose exec store kvctl put greeting hello; docker compose down; {UP}")
        outcome = self._order("recreated")
        assert self._run("docker compose exec store kvctl get greeting") == "greeting\nhello\n"
        return outcome

    def _stop(self) -> str:
        self._run("docker compose stop")
        codes = self._run("docker compose ps --all --format '{{.Service}} {{.ExitCode}}'").splitlines()
        assert {line.split()[1] for line in codes} == {"0"}, codes
        self._run("docker compose down --volumes")
        return f"all {len(codes)} containers exit with code 0"

    def _workers(self) -> set[str]:
        """Return the host names of the workers."""
        names = self._run("docker inspect --format '{{.Config.Hostname}}' $(docker compose ps --quiet worker)")
        return set(names.split())

    def _order(self, order: str) -> str:
        place_order(self._host, ADDRESS, order)
        self._orders.add(order)
        await_receipt(self._host, f"cd {PROJECT}; docker compose logs worker", order)
        return check_statement(self._host, ADDRESS, self._orders)
